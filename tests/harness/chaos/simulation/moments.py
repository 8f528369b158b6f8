"""Rule 8: after a failover, the instances and volumes of a group are from one moment."""

from collections.abc import Iterator, Sequence

from tests.harness.chaos.random_workload.model import Model

MIXED_MOMENTS = "a group is from different moments"


class Moments:
    """Remembers the step in which each item got each of its markers. A restore can bring a marker a second time."""

    def __init__(self) -> None:
        self._step = 0
        self._first: dict[tuple[int, str], int] = {}
        self._latest: dict[tuple[int, str], int] = {}

    def note(self, before: Model, after: Model) -> None:
        """Note the markers that have arrived in a step."""
        self._step += 1
        for item in after.items:
            old = before.by_id(item.id)
            for marker in item.markers - (old.markers if old else frozenset()):
                self._first.setdefault((item.id, marker), self._step)
                self._latest[item.id, marker] = self._step

    def problems(self, before: Model, possible: Sequence[Model], after: Model) -> Iterator[str]:
        """Describe each group that has lost a marker in a step, but has kept a marker that was written later.

        Args:
            possible: What the requests of the step may have led to. A marker that any of these lacks is not lost.
        """
        for instance in (item for item in before.live("instance") if item.is_protected):
            lost = []
            kept = []
            for item in before.service(instance):
                if (now := after.by_id(item.id)) is None:
                    continue
                versions = (model.by_id(item.id) for model in possible)
                certain = item.markers.intersection(*(version.markers for version in versions if version))
                lost += [(self._latest[item.id, marker], marker, item.label) for marker in certain - now.markers]
                kept += [(self._first[item.id, marker], marker, item.label) for marker in certain & now.markers]
            if lost and kept and min(lost)[0] < max(kept)[0]:
                yield f"{min(lost)[2]} has lost {min(lost)[1]}, but {max(kept)[2]} has the later {max(kept)[1]}"
