"""A frozen dataclass for each method and codec, such as Local and Int4.

They are made from the engine's descriptors; see settings.py.
"""

from . import settings

_classes = settings.make_classes()
globals().update(settings.NAMES_IN_ANNOTATIONS, **_classes)
__all__ = list(_classes)
