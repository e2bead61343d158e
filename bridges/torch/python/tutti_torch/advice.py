"""Warns if a codec or method does not suit an optimizer's momentum, or if a codec moves untrained values.

compress() never sees an optimizer, and a scheduler may turn momentum on after synchronize(). So a hook that
PyTorch calls for all optimizers checks each whenever another of its groups has momentum. It is installed only
once such a codec or method is in use.
"""

import functools
import warnings
import weakref
from collections.abc import Sequence

from torch import nn
from torch.optim import SGD
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from . import engine

# For each module that has such a codec or method.
_warning_of: weakref.WeakKeyDictionary[nn.Module, str] = weakref.WeakKeyDictionary()
# For each optimizer, the numbers of the groups that had momentum at its last check.
_checked: weakref.WeakKeyDictionary[Optimizer, list[int]] = weakref.WeakKeyDictionary()


def watch(
    caller: str,
    codec: str,
    module: nn.Module,
    optimizers: Sequence[Optimizer] = (),
    method: str = "bsp",
    compresses_gradients: bool = True,
) -> None:
    """Notes a module's new method and codec, which may be empty, and checks the optimizers that are known."""
    forget(module)
    entry = engine.find_codec(codec)
    if entry and not entry.keeps_zeros:
        warnings.warn(
            f"{caller}: the codec {codec!r} cannot send exact zeros, so it also moves values that no rank "
            "changes, such as pruned weights; if the model has some, pass their parameters as skip= of the "
            "codec, or use int4",
            stacklevel=1,
        )
    culprit, advice = f"the codec {codec!r}", engine.codec_advice(codec)
    # What a codec leaves out of a delta never passes through the optimizer.
    if not advice.without_momentum or not compresses_gradients:
        if not any(isinstance(each, SGD) for each in optimizers):  # the advice of methods is only for SGD
            return
        culprit, advice = f"the method {method!r}", engine.method_advice(method)
    if not advice.without_momentum:
        return
    rate = "" if advice.rate_factor == 1 else f" and about {advice.rate_factor:g} times the learning rate"
    warning = (
        f"{caller}: {culprit} can slow training down or make it diverge if the optimizer has momentum, "
        f"because {advice.reason}; use momentum=0{rate}"
    )
    _warning_of[module] = warning
    _checked.clear()
    _install_hook()
    for optimizer in optimizers:
        _check(optimizer)


def forget(module: nn.Module) -> None:
    _warning_of.pop(module, None)


def _check(optimizer: Optimizer, *_: object) -> None:
    numbers = [number for number, group in enumerate(optimizer.param_groups) if group.get("momentum")]
    if numbers == _checked.get(optimizer, []):
        return
    _checked[optimizer] = numbers
    with_momentum = {
        parameter for number in numbers for parameter in optimizer.param_groups[number]["params"]
    }
    for module, warning in list(_warning_of.items()):
        if any(parameter.requires_grad and parameter in with_momentum for parameter in module.parameters()):
            forget(module)  # an optimizer that wraps another one would warn twice
            warnings.warn(warning, stacklevel=1)


@functools.cache
def _install_hook() -> None:
    register_optimizer_step_pre_hook(_check)
