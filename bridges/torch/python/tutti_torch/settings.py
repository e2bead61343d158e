"""Methods and codecs as typed values.

catalog.py creates a class for each; str() turns it into the string that the engine parses.
"""

import dataclasses
import numbers
import pathlib
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar, Literal

import torch
from torch import nn

from . import engine

_Kind = engine.Option.Kind


def _spelled(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return ",".join(map(_spelled, value)) if isinstance(value, tuple) else str(value)


def _resolved(setting: str) -> str:
    """Returns a setting with all its defaults written out."""
    return engine.stored_setting(engine.State({"setting": setting}))


def _default_of(option: engine.Option) -> bool | int | float | str | None:
    text = option.fallback
    if not text:
        return None
    if option.kind == _Kind.flag:
        return text == "on"
    if option.kind == _Kind.choice:
        return text
    try:
        return int(text) if option.kind == _Kind.number else float(text)
    except ValueError:
        return text


def _choices_of(option: engine.Option) -> list[str | bool]:
    words = [option.fallback, *option.alternatives]
    return [*words, *(value for value in (True, False) if _spelled(value) in words)]


def _type_of(option: engine.Option) -> str:
    """Returns the annotation of an option as source code."""
    if option.kind == _Kind.choice:
        return f"Literal{_choices_of(option)}"
    if option.name == "fragments":
        return "int | Iterable[nn.Module | Iterable[nn.Module]]"
    return {
        _Kind.number: "int",
        _Kind.real: "float",
        _Kind.flag: "bool",
        _Kind.text: "str | float | Sequence[float]",
    }[option.kind]


def _has_type(option: engine.Option, value: object) -> bool:
    if option.kind == _Kind.choice:
        return value in _choices_of(option)
    if isinstance(value, bool) or option.kind == _Kind.flag:
        return isinstance(value, bool) and option.kind == _Kind.flag
    if option.kind == _Kind.text:
        return isinstance(value, (str, numbers.Real, tuple))
    return isinstance(value, numbers.Integral if option.kind == _Kind.number else numbers.Real)


def _items(values: object) -> tuple[object, ...]:
    """Returns a tuple of the items of a collection. A module or a tensor stands for itself."""
    if isinstance(values, Mapping):
        return tuple(values.values())
    if isinstance(values, (nn.Module, torch.Tensor, str)) or not isinstance(values, Iterable):
        return (values,)
    return tuple(values)


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Setting:
    _entry: ClassVar[engine.CatalogEntry]
    _passed: ClassVar[frozenset[str]] = frozenset()  # each instance has the keywords of its constructor here

    def __new__(cls, **keywords: object) -> Any:
        setting = super().__new__(cls)
        object.__setattr__(setting, "_passed", frozenset(keywords))
        return setting

    def _options(self) -> list[tuple[engine.Option, str]]:
        return [(option, option.name.replace("-", "_")) for option in self._entry.options]

    def __post_init__(self) -> None:
        for option, field in self._options():
            value = getattr(self, field)
            if option.name == "fragments" and not isinstance(value, (numbers.Number, str)):
                if isinstance(value, (nn.Sequential, nn.ModuleList, nn.ModuleDict)):
                    value = [each for each in value.children() if list(each.parameters())]
                object.__setattr__(self, field, tuple(map(_items, _items(value))))
                continue
            if isinstance(value, list):
                value = tuple(value)
                object.__setattr__(self, field, value)
            if value is not None and not _has_type(option, value):
                raise TypeError(f"{type(self).__name__}: {field}={value!r}; expected {_type_of(option)}")

    def _spec(self, written_defaults: Iterable[str] = ()) -> str:
        parts = [self._entry.name]
        for option, field in self._options():
            value = getattr(self, field)
            if option.name == "fragments" and isinstance(value, tuple):
                value = len(value)
            if value is not None and (value != _default_of(option) or field in written_defaults):
                parts.append(f"{option.name}={_spelled(value)}")
        return ":".join(parts)

    def _means_the_same(self, spec: str) -> bool:
        """Whether a new run does the same with `spec` as with the options that differ from their defaults."""
        method = "bsp+" if isinstance(self, Codec) else ""
        try:
            return _resolved(method + spec) == _resolved(method + self._spec())
        except ValueError:
            return False

    def __str__(self) -> str:
        # A resumed run keeps the stored value of an omitted option, so a default that the program has passed
        # is written out. The exceptions are options that do not apply, or that would change another default.
        defaults = [
            field
            for option, field in self._options()
            if field in self._passed and getattr(self, field) == _default_of(option)
        ]
        return self._spec([field for field in defaults if self._means_the_same(self._spec([field]))])


@dataclasses.dataclass(frozen=True, kw_only=True)
class Method(_Setting):
    """The base class of the synchronization methods, such as `Local` and `DiLoCo`.

    `str()` gives the equivalent string.

    Each option of a method is a keyword argument, with `_` for `-`. An option that is None takes a default
    that depends on the job. `Local(fragments=…)` also takes modules, or lists of them. Each is then a
    fragment, together with the parameters outside all of them that follow it in the model.
    """


@dataclasses.dataclass(frozen=True, kw_only=True)
class Codec(_Setting):
    """The base class of the codecs, such as `Int4`. `str()` gives the equivalent string, without `skip`.

    Args:
        skip: Modules or parameters that are sent exactly, such as the normalization layers.
    """

    skip: Iterable[nn.Module | nn.Parameter] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "skip", _items(self.skip))


def _docstring_of(entry: engine.CatalogEntry) -> str:
    arguments = "".join(f"    {each.name.replace('-', '_')}: {each.meaning}.\n" for each in entry.options)
    return f"{entry.summary}.\n\nArgs:\n{arguments}" if arguments else f"{entry.summary}."


def _class_of(name: str, entry: engine.CatalogEntry, base: type[_Setting]) -> type[_Setting]:
    fields = []
    for option in entry.options:
        default = _default_of(option)
        annotation = _type_of(option) + (" | None" if default is None else "")
        fields.append((option.name.replace("-", "_"), annotation, default))
    made = dataclasses.make_dataclass(
        name, fields, bases=(base,), namespace={"_entry": entry}, frozen=True, kw_only=True
    )
    made.__module__ = "tutti_torch.catalog"
    made.__doc__ = _docstring_of(entry)
    return made


def make_classes() -> dict[str, type[_Setting]]:
    """Returns a class for each method and codec of the engine, by name."""
    classes: dict[str, type[_Setting]] = {}
    for base, entries in ((Method, engine.list_methods()), (Codec, engine.list_codecs())):
        for entry in entries:
            words = entry.name.split("-")
            name = "DiLoCo" if entry.name == "diloco" else "".join(map(str.capitalize, words))
            classes[name] = _class_of(name, entry, base)
    return classes


def write_stub() -> None:
    """Writes catalog.pyi, from which editors and type checkers know these classes. The build calls this."""
    classes = make_classes()
    lines = [
        "from collections.abc import Iterable, Sequence",
        "from dataclasses import dataclass",
        "from typing import Literal",
        "",
        "from torch import nn",
        "",
        "from .settings import Codec, Method",
        "",
        f"__all__ = {list(classes)}",
    ]
    for name, each in classes.items():
        lines += [
            "",
            "@dataclass(frozen=True, kw_only=True)",
            f"class {name}({each.__bases__[0].__name__}):",
            textwrap.indent(f'"""{each.__doc__}"""', "    "),
        ]
        lines += [
            f"    {field}: {annotation} = {getattr(each, field)!r}"
            for field, annotation in each.__annotations__.items()
        ]
    pathlib.Path(__file__).with_name("catalog.pyi").write_text("\n".join(lines) + "\n")


# The annotations are strings, which typing.get_type_hints() evaluates with these names.
NAMES_IN_ANNOTATIONS = {"Iterable": Iterable, "Literal": Literal, "Sequence": Sequence, "nn": nn}


def codec_string(call: str, codec: Codec | str | None) -> str:
    if not isinstance(codec, (Codec, str, type(None))):
        raise TypeError(
            f'{call}: the codec is {codec!r}; expected a string such as "int4", or an object such as '
            "tutti_torch.Int4()"
        )
    return str(codec or "")


def strings_of(method: Method | str, codec: Codec | str | None) -> tuple[str, str]:
    """Returns method and codec as the engine takes them. The codec is empty if there is none."""
    if not isinstance(method, (Method, str)):
        raise TypeError(
            f'synchronize: the method is {method!r}; expected a string such as "local", or an object such '
            "as tutti_torch.Local()"
        )
    text = str(method)
    codec = codec_string("synchronize", codec)
    if not codec:
        text, codec = engine.split_setting(text)
    return text, codec


def _parameters_in(
    call: str, option: str, items: Iterable[object], trained: set[nn.Parameter]
) -> set[nn.Parameter]:
    """Returns the trained parameters of some modules and parameters, of which each must have one."""
    found = set()
    for item in items:
        if not isinstance(item, (nn.Module, torch.Tensor)):
            raise TypeError(f"{call}: {option} has a {type(item).__name__}; expected modules or parameters")
        own = trained.intersection(item.parameters() if isinstance(item, nn.Module) else [item])
        if not own:
            raise ValueError(
                f"{call}: {option} has a {type(item).__name__} without any trained parameter of this model; "
                "pass parts of the model, and take parameters from it after fully_shard()"
            )
        found |= own
    return found


def skipped_parameters(
    call: str, codec: Codec | str | None, trained: Mapping[str, nn.Parameter]
) -> set[nn.Parameter]:
    """Returns the set of parameters that bypass the codec. `trained` has all by name."""
    skipped = _parameters_in(call, "skip=", getattr(codec, "skip", ()), set(trained.values()))
    if skipped and len(skipped) == len(trained):
        raise ValueError(
            f"{call}: skip= has all trained parameters, which leaves nothing to compress; omit the codec"
        )
    return skipped


def fragments_of(method: Method | str, trained: Mapping[str, nn.Parameter]) -> dict[nn.Parameter, int]:
    """Returns the fragment of each parameter, or 0 for all unless the method names modules.

    A tied parameter goes with the first.
    """
    fragments = getattr(method, "fragments", None)
    chosen: dict[nn.Parameter, int] = {}
    for number, modules in enumerate(fragments if isinstance(fragments, tuple) else ()):
        own = _parameters_in("synchronize", "fragments=", modules, set(trained.values())) - chosen.keys()
        if not own:
            raise ValueError(
                f"synchronize: item {number} of fragments= has only parameters that earlier items have; "
                "leave it out"
            )
        chosen |= dict.fromkeys(own, number)
    fragment = 0
    for parameter in trained.values():  # one outside all modules joins the fragment before it
        fragment = chosen.setdefault(parameter, fragment)
    return chosen
