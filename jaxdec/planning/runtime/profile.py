"""Reads and validates profiles: JSON descriptions of a cluster and a model.

A minimal profile:

    {"version": 1, "machine": "8 hosts, 25 Gbit/s", "engine": "spmd",
     "model": {"name": "gpt", "bytes": 497759232},
     "compute": {"mean": 0.21, "std": 0.05},
     "between": {"bandwidth": "25Gbit/s", "latency": 5e-5}}

`Profile` and the classes of its attributes document every field and its unit. Omitted fields take
their defaults.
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
from jaxdec.files import json_files
from jaxdec.planning.audit.targets import gpu_named, rate
from jaxdec.runtime_model.compute import DISTRIBUTIONS, Compute
from jaxdec.runtime_model.model import Work
from jaxdec.runtime_model.network import ALL_REDUCES, LEAST_USUAL_RATE, Link, Network

VERSION = 1

# The overlap mode (see `model.OVERLAPS`) of each engine, for gossip, gossip that depends on the
# gradient, and all-reduce. "spmd" is XLA on GPUs and TPUs, where `Profile.hidden` accounts for
# partial overlap. "serial" is XLA on CPU. "buckets" is PyTorch's DDP and decent-dp.
ENGINES = {
    "spmd": ("step", "backward", "backward"),
    "serial": ("none", "none", "none"),
    "host": ("previous", "none", "none"),
    "buckets": ("previous", "backward", "backward"),
}


@dataclasses.dataclass(frozen=True)
class ModelProfile:
    """The model whose parameters are sent.

    Attributes:
      name: its name in `jaxdec.models`.
      bytes: the total size of its parameters.
      buckets: the number of groups into which the parameters are split for sending. For "spmd", 1
        stands for XLA's groups of 25 MB.
    """

    name: str
    bytes: float
    buckets: int = 1


@dataclasses.dataclass(frozen=True)
class Calibration:
    """The measurements to which `jaxdec calibrate` fitted a cluster's performance parameters.

    Attributes:
      nodes: the smallest and largest number of nodes that were measured.
      bytes: the smallest and largest message size.
      bandwidth: the link bandwidth during calibration, in bytes/s.
      compute_error: the relative standard error of the mean gradient time.
      permute_error: the relative error of the fitted point-to-point times.
      all_reduce_error: the relative error of the fitted all-reduce times.
      points: (kind, nodes, bytes, measured seconds, fitted seconds) for each measurement. `kind`
        names the operation, such as "permute" (point-to-point) or "all_reduce".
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
    """The performance parameters of one model on one cluster.

    Attributes:
      machine: a free-form description of the cluster.
      engine: how steps are executed: "spmd" (XLA on GPUs or TPUs), "serial" (XLA on CPUs), "host"
        (gossip over MPI) or "buckets" (PyTorch DDP and the PyTorch gossip library decent-dp, which
        both send a model in several groups of arrays).
      model: the model's name and size.
      compute: the distribution of one node's gradient time.
      between: the link from one NIC to other hosts.
      update: the seconds per step spent on work other than gradient computation and communication,
        such as the optimizer update.
      forward: the fraction of a microbatch's time spent in the forward pass.
      hidden: for "spmd", the fraction of the gradient time during which gossip communication runs
        in parallel. `jaxdec audit` reports it as `compute_in_flight_share`.
      inside: the link between the devices of a host; None if hosts have one device.
      devices: the number of devices per host. The config says how many of them a node has. If a
        file omits this field, `jaxdec plan` takes each host to be one node.
      nics: the number of NICs per host.
      all_reduce: the all-reduce algorithm, one of `network.ALL_REDUCES`.
      calibration: the measurements that the profile was fitted to, if any.
      version: the version of the file format.
      downlink: for peers, the bytes per second that they receive, if `between.bandwidth` is only
        their uplink.
      device: the kind of device, such as "A100", which gives a missing `compute.mean` or `inside`.
      batch: the number of array entries in a device's batch, to which `compute` applies.
    """

    machine: str
    engine: str
    model: ModelProfile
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
    downlink: float | None = None
    device: str | None = None
    batch: float | None = None

    @property
    def work(self) -> Work:
        """The compute times and the amount of data to send, for one node in one step."""
        model = self.model
        return Work(
            self.compute, model.bytes, self.update, model.buckets, self.forward, self.hidden
        )

    @property
    def network(self) -> Network:
        """The cluster's links, devices and NICs per host, and all-reduce algorithm."""
        return Network(self.between, self.inside, self.devices, self.nics, self.all_reduce)

    def save(self, path: pathlib.Path) -> None:
        """Writes the profile as JSON."""
        path.expanduser().write_text(json.dumps(_as_json(self), indent=1) + "\n")


_CHOICES = {"engine": ENGINES, "distribution": DISTRIBUTIONS, "all_reduce": ALL_REDUCES}
_RATES = ("bandwidth", "downlink")
# All numbers must be non-negative. These must also be positive, or at most 1, respectively.
_POSITIVE = {*_RATES, "bytes", "mean", "buckets", "devices", "nics", "permute", "all_reduce"}
_SHARES = {"permute", "all_reduce", "correlation", "forward", "hidden"}


def load(path: pathlib.Path, changes: Mapping[str, str] | None = None, devices: int = 1) -> Profile:
    """Reads and validates a profile, which holds a cluster's compute times and link speeds.

    Args:
      path: the JSON file.
      changes: overrides by field name, such as "between.bandwidth" or "compute_std". The names
        "bandwidth" and "latency" refer to the link between hosts.
      devices: the devices per host, if neither the file nor `changes` gives them.

    Raises:
      ConfigError: the file cannot be read, or a field is missing, unknown or out of range.
    """
    try:
        data = json_files.document(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"profile {path} cannot be read: {error}") from error
    if not isinstance(data, dict):
        raise ConfigError(f"profile {path} is not a JSON object; see {__name__} for an example")
    if data.get("version") != VERSION:
        raise ConfigError(
            f"profile {path}: version={data.get('version')!r} is not {VERSION}, the only "
            "supported version; create a new profile with jaxdec calibrate"
        )
    profile = _with_changes(data, changes or {}, f"profile {path}: ")
    return profile if "devices" in data else dataclasses.replace(profile, devices=devices)


def with_overrides(profile: Profile, changes: Mapping[str, str]) -> Profile:
    """Returns a copy of a profile with the overrides that `load` takes."""
    data = json.loads(json.dumps(_as_json(profile)))
    if not profile.compute.mean:
        del data["compute"]["mean"]
    return _with_changes(data, changes, "--set ")


def _as_json(profile: Profile) -> dict[str, Any]:
    """Returns the fields of a profile. A rate that is too low to be read without a unit has one."""

    def written(name: str, x: Any) -> Any:
        return f"{x:f}B/s" if name in _RATES and x is not None and x < LEAST_USUAL_RATE else x

    return dataclasses.asdict(profile, dict_factory=lambda xs: {k: written(k, x) for k, x in xs})


def _with_changes(data: dict[str, Any], changes: Mapping[str, str], where: str) -> Profile:
    """Applies `changes` to a profile's JSON in place, and validates the result."""
    _set_device(data, _parsed(changes.get("device", "null")) or data.get("device"))
    for name, value in changes.items():
        *blocks, field = _field_path(name)
        block = data
        for each in blocks:
            if block.get(each) is None:
                block[each] = {}
            block = block[each]
            if not isinstance(block, dict):
                raise ConfigError(
                    f"{where}{each}={block!r} is not a JSON object, so {name} cannot be set"
                )
        block[field] = _parsed(value)
    profile = _read(Profile, {"compute": {}} | data, where)
    _check(profile, where)
    return profile


def _set_device(data: dict[str, Any], device: object) -> None:
    """Drops what a profile's JSON says of another device, and adds a known GPU's own link."""
    is_other = device != data.get("device")
    if is_other and isinstance(data.get("compute"), dict):
        data["compute"].pop("mean", None)
        data["machine"] = f"{data.get('machine')}, with device={device} instead"
    if (chip := gpu_named(str(device))) and (is_other or data.get("inside") is None):
        data["inside"] = {"bandwidth": chip.link_rate, "latency": chip.latency}


def _field_path(name: str) -> list[str]:
    """Returns the nested JSON keys for a field name such as "compute.std" or "compute_std".

    "bandwidth" and "latency" are short for "between.bandwidth" and "between.latency".
    """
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
    """Converts a JSON value to the type `kind`. Error messages start with `where`."""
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
    if name in _RATES and isinstance(given, str):
        return rate(where, given)
    number = _number(kind, given, where, name)
    if name in _RATES and number < LEAST_USUAL_RATE:
        raise ConfigError(
            f"{where}={number:g} has no unit; write '{number:g}Gbit/s', '{number:g}Mbit/s' or "
            f"'{number:g}B/s'"
        )
    return number


def _number(kind: Any, given: Any, where: str, name: str) -> Any:
    is_number = isinstance(given, int | float) and not isinstance(given, bool)
    is_number = is_number and abs(given) <= sys.float_info.max  # an int may be larger
    if not is_number or (kind is int and given != int(given)):
        unit = "; a rate may be written as '25Gbit/s'" if name in _RATES else ""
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
        raise ConfigError(f"{where}={given!r} must be a JSON object")
    fields = {field.name: field for field in dataclasses.fields(kind)}
    prefix = where if where.endswith(" ") else f"{where}."
    for name in given:
        if name not in fields:
            given_name = " ".join(name.split())
            raise ConfigError(f"{prefix}{given_name} is unknown; {errors.suggestion(name, fields)}")
    for name, field in fields.items():
        if name not in given and field.default is dataclasses.MISSING:
            raise ConfigError(
                f"{prefix}{name} is missing; add it, as documented in {kind.__module__}"
            )
    kinds = typing.get_type_hints(kind)
    return kind(**{name: _read(kinds[name], x, f"{prefix}{name}") for name, x in given.items()})


def _check(profile: Profile, where: str) -> None:
    compute, devices, nics = profile.compute, profile.devices, profile.nics
    if not (compute.mean or profile.device):
        raise ConfigError(f"{where}compute.mean is missing; add it, or a device such as 'A100'")
    if compute.distribution == "empirical" and (len(set(compute.samples)) < 2 or not compute.std):
        raise ConfigError(
            f"{where}compute.distribution='empirical' needs compute.samples with two different "
            "values or more, and compute.std above 0; set both, or use "
            "compute.distribution='lognormal'"
        )
    if compute.distribution == "exponential" and compute.std > 1:
        raise ConfigError(
            f"{where}compute.std={compute.std} must be at most 1 for 'exponential' "
            "compute times; it is the standard deviation divided by the mean"
        )
    if devices % nics:
        raise ConfigError(
            f"{where}nics={nics} must divide devices={devices}, because the devices of a host "
            "share its network interfaces evenly"
        )
    if devices > 1 and profile.inside is None:
        raise ConfigError(
            f"{where}the field 'inside' is required because each host has {devices} devices; set "
            "inside.bandwidth to the bandwidth between the devices of a host"
        )
