"""Compiles chat templates in Jinja's sandbox, with the names that transformers provides."""

import datetime
import functools
import json
from typing import Any, NoReturn

# Some templates print today's date, which would change the data of a run that resumes a day later.
_TODAY = datetime.datetime(2024, 7, 26)
_DICT_ATTRIBUTES = frozenset(dir(dict))


@functools.cache
def compiled(source: str) -> Any:
    """Returns a `jinja2.Template`."""
    import jinja2.ext
    import jinja2.sandbox

    class Generation(jinja2.ext.Extension):
        """Accepts the {% generation %} blocks with which some templates mark answers."""

        tags = {"generation"}  # noqa: RUF012

        def parse(self, parser: Any) -> Any:
            next(parser.stream)
            return parser.parse_statements(("name:endgeneration",), drop_needle=True)

    class Sandbox(jinja2.sandbox.ImmutableSandboxedEnvironment):
        """Gives the sandbox's answers sooner, because a conversation is rendered several times."""

        def getattr(self, obj: Any, attribute: str) -> Any:
            if type(obj) is dict and attribute not in _DICT_ATTRIBUTES:
                return (
                    obj[attribute] if attribute in obj else self.undefined(obj=obj, name=attribute)
                )
            return super().getattr(obj, attribute)

        def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
            if (key := (type(obj), attr)) not in is_safe:
                is_safe[key] = super().is_safe_attribute(obj, attr, value)
            return is_safe[key]

    is_safe: dict[tuple[type, str], bool] = {}  # Jinja decides by these two alone.

    def raise_exception(message: str) -> NoReturn:
        raise jinja2.TemplateError(message)

    environment = Sandbox(
        trim_blocks=True, lstrip_blocks=True, extensions=[Generation, jinja2.ext.loopcontrols]
    )
    environment.filters["tojson"] = _to_json
    environment.globals.update(raise_exception=raise_exception, strftime_now=_TODAY.strftime)
    template = environment.from_string(source)
    template.globals = dict(template.globals)  # Each rendering copies it, slowly for a ChainMap.
    return template


def _to_json(
    x: Any,
    ensure_ascii: bool = False,
    indent: Any = None,
    separators: Any = None,
    sort_keys: bool = False,
) -> str:
    return json.dumps(
        x, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys
    )
