"""engine.pyi is written by hand, and must follow bridges/torch/module.cpp."""

import ast
from pathlib import Path

from tutti_torch import engine


def declared_names(scope):
    for node in scope.body:
        match node:
            case ast.ClassDef(name=name):
                yield name
                yield from (f"{name}.{inner}" for inner in declared_names(node))
            case ast.FunctionDef(name=name) if name != "__init__":
                yield name
            case ast.AnnAssign(target=target) | ast.Assign(targets=[target]):
                yield target.id


def bound_names(scope):
    for name, value in getattr(scope, "__members__", vars(scope)).items():  # an enum has __members__
        if not name.startswith(("__", "_pybind11")):
            yield name
            if isinstance(value, type):
                yield from (f"{name}.{inner}" for inner in bound_names(value))


def test_the_stub_has_the_names_of_the_module():
    stub = ast.parse(Path(engine.__file__).with_name("engine.pyi").read_text())
    assert set(declared_names(stub)) == set(bound_names(engine))
