"""Only _torch_private.py may use private names of PyTorch, and all files claim the tested versions."""

import ast
import re
import types

import pytest
from programs import ROOT

PACKAGE = ROOT / "bridges/torch/python/tutti_torch"
GATEWAY = PACKAGE / "_torch_private.py"
OF_PYTHON = {"_getframe", "_asdict", "_fields", "_replace"}
OF_FRAMEWORKS = {"_broadcast_sigterm_tensor", "_save_checkpoint", "_save_rng_state"}
SPECIAL_OF_PYTHON = {*dir(type), *dir(list), *dir(types.MethodType)} | {
    f"__{name}__" for name in ("all", "enter", "exit", "file", "future", "post_init", "version", "weakref")
}


def is_self(node):
    return isinstance(node, ast.Name) and node.id == "self"


def defined_names(tree):
    for node in ast.walk(tree):
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_self(node.value):
            yield node.attr


def private_names(tree):
    """Returns the private names of other objects that code imports, accesses, or spells as a string."""
    paths = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and not is_self(node.value):
            paths.append(node.attr)
        elif isinstance(node, ast.Import):
            paths += [each.name for each in node.names]
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            paths += [f"{node.module}.{each.name}" for each in node.names]
        elif isinstance(node, ast.Constant) and re.fullmatch(r"(?!_TUTTI)[\w.]+", str(node.value)):
            paths.append(str(node.value))
    names = {name for path in paths for name in path.split(".") if re.match(r"_+[A-Za-z]", name)}
    return names - OF_PYTHON - OF_FRAMEWORKS - SPECIAL_OF_PYTHON


@pytest.mark.parametrize(
    "code",
    [
        "import torch._dynamo",
        "from torch.utils._pytree import tree_leaves",
        "from torch.distributed.utils import _to_kwargs",
        "self._ddp._sync_buffers()",
        "getattr(tensor, '_version', 0)",
        "tensor.__create_chunk_list__()",
    ],
)
def test_each_kind_of_use_is_found(code):
    assert len(private_names(ast.parse(code))) == 1


def test_no_other_module_uses_a_private_name():
    """A private name counts as PyTorch's if the gateway has it, or if the package does not define it."""
    trees = {file: ast.parse(file.read_text()) for file in PACKAGE.rglob("*.py")}
    of_pytorch = private_names(trees.pop(GATEWAY)) - {"_Value"}  # the name of a TypeVar
    own = {name for tree in trees.values() for name in defined_names(tree)} - of_pytorch
    uses = [f"{file.name}: {name}" for file, tree in trees.items() for name in private_names(tree) - own]
    assert not uses, f"add functions to {GATEWAY.name} for {uses}"


def test_the_claimed_versions_are_the_tested_ones():
    oldest, newest = re.findall(r'^\w+_TESTED = "(.*)"', GATEWAY.read_text(), re.MULTILINE)
    major, minor = newest.split(".")
    claims = {
        "pyproject.toml": f'"torch>={oldest},<{major}.{int(minor) + 1}"',
        "bridges/torch/CMakeLists.txt": f"set(oldest_torch {oldest})\nset(newest_torch {newest})",
        "scripts/setup": f"torch=={newest}.*",
        "docs/guides/pytorch.md": f"version {oldest} to {newest}",
        "docs/install.md": f"PyTorch {oldest} to {newest}",
    }
    assert {file: text for file, text in claims.items() if text not in (ROOT / file).read_text()} == {}
