"""The simulator's source of prompts for a mix."""

from collections.abc import Sequence

from libra.core import events as ev
from libra.core.actions import FetchPrompts, RequeueGroup
from libra.core.ids import ActionId, Supply
from libra.core.ports import Emit
from libra.workloads.mixing.rule import Mixer
from sim.backend.source import SimSource


class MixedPrompts:
    """A `PromptSource` that takes each group from the source that the mix's rule or the policy names.

    Its prompts end with the first source that is due and has none left, since any other would change the shares.
    """

    supply = Supply.PULL

    def __init__(self, sources: Sequence[SimSource], mixer: Mixer, emit: Emit) -> None:
        self._sources, self._mixer, self._emit = sources, mixer, emit

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Emit arrivals for at least the requested number of trajectories, in whole groups."""
        count, ran_out, draws = 0, "", self._mixer.draws(action.data_source)
        while count < action.num_trajectories and not ran_out:
            index = next(draws)
            size = self._sources[index].send_group()
            count, ran_out = count + size, "" if size else self._mixer.names[index]
        self._emit(ev.PromptsFetched(action_id, count, bool(ran_out), ran_out))

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Emit arrivals for a new attempt at a group whose trajectories were dropped."""
        self._sources[action.group_id % len(self._sources)].requeue(action_id, action)

    def start_pushing(self) -> None:
        """Do nothing, because the prompts of a mix are fetched."""
