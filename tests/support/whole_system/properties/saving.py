"""An ending that Libra can see coming loses no finished step."""

from tests.support.whole_system.faults import FORESEEN

_WITHOUT_A_SAVE = {"kill", "interrupt_twice", "trainer_dies"}


def unsaved_steps(scene, root):
    """Return the steps that the trainer finished in the last attempt, and that no checkpoint contains."""
    saved = max((int(path.name.removeprefix("step-")) for path in root.glob("checkpoints/step-*")), default=0)
    return [step for step in scene.books.steps if step.version > saved]


def check_nothing_lost(scene, root, ending, faults):
    """faults: those of the command that has just ended."""
    if not ending or _WITHOUT_A_SAVE & {*faults, *scene.struck}:
        return
    is_foreseen = ending.wants_allocation or ending.why.startswith("interrupted")
    asks = [each for each in faults if each in FORESEEN]
    is_hurried = "interrupt" in asks[1:]  # A signal after a request to stop counts as a second one.
    if (is_foreseen and asks and not is_hurried) or "nothing to learn from" in ending.why:
        lost = [step.version for step in unsaved_steps(scene, root)]
        scene.require(not lost, "a foreseen ending loses finished steps", lost, ending.why)
