"""Text formatting shared by the console output and the HTML report of `libra advise`."""

from typing import TYPE_CHECKING, Any, Final

from sim.advice.intervals import pairs_of

if TYPE_CHECKING:
    from sim.advice.result import Advice, Option

NOT_ADVISED: Final = "but is not advised, since"
_MINOR_PERCENT: Final = 2.0
"""Changes with a smaller effect on step time are not named in the summary or compared with published runs."""


def summary_of(advice: "Advice") -> str:
    """Return a one-sentence summary of the recommended change, its savings and their uncertainty."""
    given, best = advice.options[0], advice.options[advice.advised]
    if not best.fits:
        return "No setup is advised, as none at this staleness is expected to fit; give more --gpus or another --gpu."
    total = f"{number(best.hours)} hours and {_money(best, best)}"
    if not advice.advised:
        lead = "nothing within its staleness bound is clearly faster"
        if advice.reweighting or any(NOT_ADVISED in each for each in advice.warnings):
            lead = "a faster one is listed below, with the reason why it is not advised"
        return f"Keep the setup as given, which takes a simulated {total}: {lead}."
    if not (given.step_s and given.fits):
        problem = "may run out of memory" if given.step_s else "cannot run"
        return f"The setup as given {problem}; the starred one is estimated to fit, and takes a simulated {total}."
    major = [name for name, percent in best.shares.items() if percent <= -_MINOR_PERCENT]
    change = f" ({', '.join(sorted(major, key=best.shares.__getitem__))})" * bool(major)
    sure = _confidence(given, best, major)
    saved = f"{number((given.hours or 0.0) - (best.hours or 0.0))} of {number(given.hours)} hours"
    return f"The starred setup{change} saves a simulated {saved} and {_money(best, given)}; {sure}."


def _money(option: "Option", given: "Option") -> str:
    """Format what `option` saves over the baseline `given`, or the full cost if both are the same."""
    name, unit = ("gpu_hours", "GPU-hours") if given.cost is None else ("cost", "in cost")
    whole = getattr(given, name)
    return (
        f"{'' if option is given else f'{number(whole - getattr(option, name))} of '}{number(whole)} {unit}"
    )


def _confidence(given: "Option", best: "Option", major: list[str]) -> str:
    if best.verdict != "faster" or best.ratio_range is None:
        return "that is too close to call, so compare a few steps of both"
    most, least = ((1 - ratio) * (given.hours or 0.0) for ratio in best.ratio_range)
    text = f"the 80% range is {number(least)} to {number(most)} hours"
    confirmed = sum(max(best.shares[name], pairs_of(name)[1]) for name in major)
    if confirmed <= 0.8 * sum(best.shares[name] for name in major):
        return text
    hours = number(-confirmed / 100 * (given.hours or 0.0))
    return f"{text}, but published pairs of runs confirm {f'only {hours}' if confirmed else 'none of it'}"


def change_text(option: "Option", rival: "Option") -> str:
    """Format an option's percent change in step time from the baseline `rival`, with its interval."""
    if not (option.step_s and rival.step_s and option.ratio_range):
        return ""
    low, high = (f"{100 * (ratio - 1):+.0f}" for ratio in option.ratio_range)
    mark = "" if option.verdict in ("faster", "slower") else "~"
    return f"{option.step_s / rival.step_s - 1:+.0%}{mark} ({low} to {high})"


def gains_text(option: "Option") -> str:
    """Format each change's simulated effect on step time, next to published measurements of that change."""
    parts: list[str] = []
    for name, percent in option.shares.items():
        count, least, most = pairs_of(name)
        span = (
            f"{least:+.0f}% in one pair" if count == 1 else f"{least:+.0f} to {most:+.0f}% in {count} pairs"
        )
        basis = f" (others measured {span})" if count else " (never measured)"
        parts.append(f"{name} {round(percent):+d}%{basis if abs(percent) >= _MINOR_PERCENT else ''}")
    return f"Simulated: {', '.join(parts)}." if parts else ""


def legend_of(advice: "Advice") -> str:
    """Return the legend for the table of setups."""
    has_executor = advice.options[-1].framework != advice.job["framework"] and advice.advised > 0
    return (
        "Estimated by simulation, with 80% ranges. * is the advice. ~ is within the error."
        + " Libra's executor is compared with *." * has_executor
    )


def diagnosis_table(fit: dict[str, Any]) -> list[list[str]]:
    """Return a text table, header first, of each stage's logged, expected and unexplained seconds."""
    rows = [["stage", "logged s", "expected s", "unexplained s"]]
    for row in fit["diagnosis"]:
        times = (row["logged_s"], row["expected_s"] or None, max(0.0, round(row["unexplained_s"], 1)) or None)
        name = "each validation" if row["stage"] == "validation" else row["stage"]
        rows.append([name, *("-" if each is None else f"{each:,.1f}" for each in times)])
    return rows


def number(value: float | None) -> str:
    """Format a number with fewer decimals the larger it is, or return "" for None."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}" if value >= 1 else f"{value:.2g}"
