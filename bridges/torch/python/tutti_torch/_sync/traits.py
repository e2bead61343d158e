"""What the method of a run does."""

import dataclasses

from .. import engine


@dataclasses.dataclass(frozen=True)
class Traits:
    """Fields of tutti::SyncTraits, in a form that a site's leader can send.

    They can change during a run, which keeps the options of a checkpoint or of the other workers.
    """

    is_bulk_synchronous: bool = False
    averages_parameters: bool = False
    has_outer_momentum: bool = False
    amplifies_jumps: bool = False
    has_phases: bool = False
    is_lockstep: bool = False
    skips_steps: bool = False
    remembers_model: bool = False
    depends_on_gradients: bool = False
    changes_momentum: bool = False
    is_local_sgd: bool = False
    averages_second_moments: bool = False
    weights_replicas: bool = False
    may_enable_pace: bool = False
    depends_on_time: bool = False

    @classmethod
    def of(cls, source: engine.Synchronizer) -> "Traits":
        traits = source.traits()
        names = [field.name for field in dataclasses.fields(cls) if field.name != "depends_on_time"]
        return cls(
            **{name: getattr(traits, name) for name in names}, depends_on_time=source.depends_on_time()
        )
