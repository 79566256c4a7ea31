"""The profile of a machine and a model: a JSON file, measured or written by hand.

The least that a file holds:

    {"version": 1, "machine": "8 hosts, 25 Gbit/s", "engine": "spmd",
     "model": {"name": "gpt", "bytes": 497759232},
     "compute": {"mean": 0.21, "std": 0.05},
     "between": {"bandwidth": "25Gbit/s", "latency": 5e-5}}

Every field, with its unit, is an attribute of `Profile` or of the class that its block is; one that
is left out has its default.
"""

import dataclasses
import json
import pathlib
import sys
import types
import typing
from collections.abc import Mapping
from typing import Any

from jaxdec import errors
from jaxdec.errors import ConfigError
from jaxdec.tools.audit.targets import rate
from jaxdec.tools.runtime.compute import DISTRIBUTIONS, Compute
from jaxdec.tools.runtime.model import Work
from jaxdec.tools.runtime.network import ALL_REDUCES, Link, Network
from jaxdec.topology import text_files as text

VERSION = 1

# Where engines put transfers, of `model.OVERLAPS`: gossip, gossip that waits for the gradient,
# all-reduce. "spmd" is what `jaxdec.audit` sees in programs for GPUs and TPUs (where it saw less
# of a config hidden, `Profile.hidden` says so); "serial" XLA on CPU; "host" is engine="host";
# "buckets" is torch's: DDP, and decent-dp beside the whole step.
ENGINES = {
    "spmd": ("step", "backward", "backward"),
    "serial": ("none", "none", "none"),
    "host": ("previous", "none", "none"),
    "buckets": ("previous", "backward", "backward"),
}


@dataclasses.dataclass(frozen=True)
class Model:
    """The model whose parameters are sent.

    Attributes:
      name: of `jaxdec.models`.
      bytes: of its parameters.
      buckets: in which they travel.
    """

    name: str
    bytes: float
    buckets: int = 1


@dataclasses.dataclass(frozen=True)
class Calibration:
    """The measurements behind a profile; one written by hand has none.

    Attributes:
      nodes: the fewest and the most.
      bytes: the smallest and the largest message.
      bandwidth: of the links then, bytes a second.
      compute_error: relative standard error of the mean gradient's seconds.
      permute_error: of the seconds that messages take by the fit.
      all_reduce_error: likewise, of sums.
      points: (what, nodes, bytes, seconds measured, seconds by the fit) of every size.
    """

    nodes: tuple[int, int]
    bytes: tuple[float, float]
    bandwidth: float
    compute_error: float = 0.0
    permute_error: float = 0.0
    all_reduce_error: float = 0.0
    points: tuple[tuple[str, int, float, float, float], ...] = ()


@dataclasses.dataclass(frozen=True)
class Profile:
    """A machine and a model on it.

    Attributes:
      machine: in words.
      engine: of `ENGINES`.
      model: what travels.
      compute: seconds of a step's gradient on a node.
      between: the links between hosts; of each NIC.
      update: seconds of a step beside its gradient and its transfers.
      forward: the share of the gradient's seconds before any of it is there.
      hidden: the share of the gradient's work beside which gossip runs, of engine "spmd": the least
        `flops_in_flight_share` of an audit's rounds.
      inside: the links inside hosts, of each device; None: hosts have one.
      devices: of a host, a node each.
      nics: of a host.
      all_reduce: how sums travel, of `network.ALL_REDUCES`.
      calibration: what it was fitted to.
      version: of this format.
    """

    machine: str
    engine: str
    model: Model
    compute: Compute
    between: Link
    update: float = 0.0
    forward: float = 1 / 3
    hidden: float = 1.0
    inside: Link | None = None
    devices: int = 1
    nics: int = 1
    all_reduce: str = "ring"
    calibration: Calibration | None = None
    version: int = VERSION

    @property
    def work(self) -> Work:
        """The work of a node in a step."""
        model = self.model
        return Work(
            self.compute, model.bytes, self.update, model.buckets, self.forward, self.hidden
        )

    @property
    def network(self) -> Network:
        """The network between all nodes."""
        return Network(self.between, self.inside, self.devices, self.nics, self.all_reduce)

    def save(self, path: pathlib.Path) -> None:
        """Write the profile as JSON."""
        path.expanduser().write_text(json.dumps(dataclasses.asdict(self), indent=1) + "\n")


_CHOICES = {"engine": ENGINES, "distribution": DISTRIBUTIONS, "all_reduce": ALL_REDUCES}
# Numbers are at least 0, but these are more; and some are at most 1.
_POSITIVE = {"bandwidth", "bytes", "mean", "buckets", "devices", "nics", "permute", "all_reduce"}
_SHARES = {"permute", "all_reduce", "correlation", "forward", "hidden"}


def load(path: pathlib.Path, changes: Mapping[str, str] | None = None) -> Profile:
    """Read a profile.

    Args:
      path: of the file.
      changes: fields to take instead, "between.bandwidth" or, where it is clear, "bandwidth"; a
        block's name and a field's, "compute_std", are one too.

    Raises:
      ConfigError: it cannot be read, or a field is missing, unknown or impossible.
    """
    try:
        data = json.loads(text.read(path))
    except (OSError, ValueError) as error:
        raise ConfigError(f"profile {path} cannot be read: {error}") from error
    if not isinstance(data, dict):
        raise ConfigError(f"profile {path} is no object; {__name__} shows one")
    if data.get("version") != VERSION:
        raise ConfigError(
            f"profile {path}: version={data.get('version')!r} is not {VERSION}, which this jaxdec "
            "reads; calibrate again"
        )
    for name, value in (changes or {}).items():
        *blocks, field = _place(name)
        block = data
        for each in blocks:
            if block.get(each) is None:
                block[each] = {}
            block = block[each]
            if not isinstance(block, dict):
                raise ConfigError(f"profile {path}: {each}={block!r} has no fields, such as {name}")
        block[field] = _parsed(value)
    profile = _read(Profile, data, f"profile {path}: ")
    _check(profile, f"profile {path}: ")
    return profile


def _place(name: str) -> list[str]:
    """The path of a field, by its whole name or a short one."""
    short = {"bandwidth": "between.bandwidth", "latency": "between.latency"}
    blocks = ("model", "compute", "between", "inside")
    for block in blocks:
        if name.startswith(f"{block}_"):
            return [block, name.removeprefix(f"{block}_")]
    return short.get(name, name).split(".")


def _parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text


def _read(kind: Any, given: Any, where: str) -> Any:
    """Read a value of a type; errors begin with `where`."""
    if isinstance(kind, types.UnionType):
        return None if given is None else _read(typing.get_args(kind)[0], given, where)
    if dataclasses.is_dataclass(kind):
        return _read_block(kind, given, where)
    name = where.rpartition(" ")[2].rpartition(".")[2]
    if typing.get_origin(kind) is tuple:
        if not isinstance(given, list):
            raise ConfigError(f"{where}={given!r} must be a list")
        kinds = typing.get_args(kind)
        if kinds[-1] is Ellipsis:
            kinds = kinds[:1] * len(given)
        if len(kinds) != len(given):
            raise ConfigError(f"{where}={given!r} must have {len(kinds)} entries")
        return tuple(_read(each, x, where) for each, x in zip(kinds, given, strict=True))
    if kind is str:
        if not isinstance(given, str) or given not in _CHOICES.get(name, (given,)):
            choices = errors.suggestion(str(given), _CHOICES.get(name, ("any text",)))
            raise ConfigError(f"{where}={given!r} is unknown; {choices}")
        return given
    if name == "bandwidth" and isinstance(given, str):
        given = rate(where, given)
    return _number(kind, given, where, name)


def _number(kind: Any, given: Any, where: str, name: str) -> Any:
    is_number = isinstance(given, int | float) and not isinstance(given, bool)
    is_number = is_number and abs(given) <= sys.float_info.max  # an int may be larger
    if not is_number or (kind is int and given != int(given)):
        unit = "; a rate may be written as '25Gbit/s'" if name == "bandwidth" else ""
        wanted = "a whole number" if kind is int else "a number"
        raise ConfigError(f"{where}={given!r} must be {wanted}{unit}")
    if given < 0 or (given == 0 and name in _POSITIVE):
        raise ConfigError(
            f"{where}={given} must be {'above' if name in _POSITIVE else 'at least'} 0"
        )
    if given > 1 and name in _SHARES:
        raise ConfigError(f"{where}={given} must be at most 1")
    return kind(given)


def _read_block(kind: Any, given: Any, where: str) -> Any:
    if not isinstance(given, dict):
        raise ConfigError(f"{where}={given!r} must be an object")
    fields = {field.name: field for field in dataclasses.fields(kind)}
    prefix = where if where.endswith(" ") else f"{where}."
    for name in given:
        if name not in fields:
            given_name = " ".join(name.split())
            raise ConfigError(f"{prefix}{given_name} is unknown; {errors.suggestion(name, fields)}")
    for name, field in fields.items():
        if name not in given and field.default is dataclasses.MISSING:
            raise ConfigError(f"{prefix}{name} is missing; {kind.__module__} says what it is")
    kinds = typing.get_type_hints(kind)
    return kind(**{name: _read(kinds[name], x, f"{prefix}{name}") for name, x in given.items()})


def _check(profile: Profile, where: str) -> None:
    compute, devices, nics = profile.compute, profile.devices, profile.nics
    if compute.distribution == "empirical" and (len(set(compute.samples)) < 2 or not compute.std):
        raise ConfigError(
            f"{where}compute.distribution='empirical' needs compute.samples with two different "
            "seconds or more, and compute.std above 0; or write 'lognormal'"
        )
    if compute.distribution == "exponential" and compute.std > 1:
        raise ConfigError(f"{where}compute.std={compute.std} must be at most 1 of 'exponential'")
    if devices % nics:
        raise ConfigError(f"{where}nics={nics} must divide devices={devices}")
    if devices > 1 and profile.inside is None:
        raise ConfigError(
            f"{where}inside is missing, and hosts have devices={devices}; write its bandwidth"
        )
