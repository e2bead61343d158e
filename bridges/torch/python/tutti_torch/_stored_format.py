"""The kinds and versions of what the package stores; see docs/reference/formats.md."""

import dataclasses
from collections.abc import Mapping
from typing import Any

from .version import __version__


class NewerFormatError(ValueError):
    """A newer release has saved the state, which is therefore not damaged."""


@dataclasses.dataclass(frozen=True)
class StoredFormat:
    """A kind of stored data, and the version of it that this release writes."""

    kind: str
    version: int

    def stamp(self) -> dict[str, Any]:
        """Returns the fields that name the format in a header."""
        return {"kind": self.kind, "version": self.version, "release": __version__}

    def version_of(self, header: Mapping[str, Any]) -> int:
        """Returns 1 if the header has no stamp. Raises ValueError for another kind, or NewerFormatError."""
        kind = header.get("kind", self.kind)
        if kind != self.kind:
            raise ValueError(f"it has the format {kind!r}; expected {self.kind!r}")
        version = int(header.get("version", 1))
        if version > self.version:
            raise NewerFormatError(
                f"load_state_dict: the state was written by a newer release of tutti "
                f"({header.get('release')}): it has version {version} of the format {kind!r}, and tutti "
                f"{__version__} reads versions up to {self.version}; upgrade tutti"
            )
        return version
