"""Checks that each field in tutti_torch has one writer: the object that has the field.

The check goes by names. If an attribute of PyTorch or a framework has the name of a field, rename the field.
"""

import ast

import pytest
from programs import ROOT

PACKAGE = ROOT / "bridges/torch/python/tutti_torch"
MUTATORS = {"add", "append", "clear", "discard", "extend", "insert", "pop", "remove", "setdefault", "update"}


def written_attributes(tree):
    """Yields each attribute that is assigned or deleted, or whose container is changed."""
    for node in ast.walk(tree):
        if isinstance(getattr(node, "ctx", None), (ast.Store, ast.Del)):
            target = node
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", None) in MUTATORS:
            target = node.func.value
        else:
            continue
        while isinstance(target, ast.Subscript):
            target = target.value
        if isinstance(target, ast.Attribute):
            yield target


def is_own(attribute):
    return isinstance(attribute.value, ast.Name) and attribute.value.id == "self"


def fields_in(tree):
    yield from (each.attr for each in written_attributes(tree) if is_own(each))
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            yield from (line.target.id for line in node.body if isinstance(line, ast.AnnAssign))


def foreign_writes(sources):
    trees = {name: ast.parse(text) for name, text in sources.items()}
    fields = {field for tree in trees.values() for field in fields_in(tree)}
    return [
        f"{name}:{each.lineno}: {ast.unparse(each)}"
        for name, tree in trees.items()
        for each in written_attributes(tree)
        if each.attr in fields and not is_own(each)
    ]


def test_only_its_owner_writes_a_field():
    sources = {path.relative_to(PACKAGE): path.read_text() for path in PACKAGE.rglob("*.py")}
    assert foreign_writes(sources) == [], "give the owner a method that names the change"


@pytest.mark.parametrize(
    "line",
    [
        "self._steps.phase = None",
        "before, steps.phase = steps.phase, None",
        "steps.takes_own_step |= True",
        "del steps.request",
        "self._steps.stepped.add(optimizer)",
        "steps.stepped[0][1] = None",
        "arrival.point = 0",
    ],
)
def test_a_foreign_write_is_found(line):
    sources = {"steps.py": (PACKAGE / "_sync/steps.py").read_text(), "other.py": line}
    [found] = foreign_writes(sources)
    assert found.startswith("other.py:1:")
