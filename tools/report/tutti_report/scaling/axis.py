"""The sizes of the jobs of a scaling run, as an axis of plots and tables."""

from collections.abc import Iterable

from ..content import Curve, Lines, Scale
from .results import Shape, axis_of


class Axis:
    """Counts hosts, or ranks if all shapes have the same number of hosts."""

    def __init__(self, shapes: Iterable[Shape]) -> None:
        self.shapes = axis_of(shapes)
        self.label = "nodes" if len({shape.hosts for shape in self.shapes}) > 1 else "ranks"

    def x(self, shape: Shape) -> int:
        return shape.hosts if self.label == "nodes" else shape.ranks

    def points(self, values: dict[Shape, float]) -> list[tuple[float, float]]:
        return [(self.x(shape), values[shape]) for shape in self.shapes if values.get(shape)]

    def chart(
        self, title: str, unit: str, curves: list[Curve], caption: str, scale: Scale = "from zero"
    ) -> Lines:
        return Lines(
            title, self.label, unit, [each for each in curves if each.points], "ranks", scale, caption
        )
