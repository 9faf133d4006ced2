"""Reading and writing of calibration files, which store an inference engine's step-time coefficients.

The `stamp` section records the provenance: GPU, model, TP size, dtype, engine, date and hashes of the fitted
data. `Calibration.require` raises `UserError` if a caller expects other values there.

    schema_version: 1
    stamp: {gpu: H200, model: Qwen3-4B, tp: 1, dtype: bfloat16, engine: vllm, engine_version: 0.26.0, ...}
    settings: {max_num_seqs: 128, max_num_batched_tokens: 2048, ...}
    coefficients: {decode_base_s: 0.00368, ...}
    derived: {prefill_per_attention_s: ..., ...}
    errors: {decode_mean: 0.022, ...}

The `coefficients`, at most `MAX_COEFFICIENTS`, were fitted to that data. The `derived` values were measured
separately, computed, or copied from another calibration, as `notes` explains.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final, cast

import yaml
from pydantic import Field, TypeAdapter, ValidationError

from libra.core.errors import UserError
from libra.cost.serving.step_time import ReplicaCost
from libra.system import bounded_yaml
from libra.usercode.submitted import settings_file

_NON_NEGATIVE: Final[Any] = Annotated[float, Field(ge=0, allow_inf_nan=False)]


@cache
def _adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


class Sections:
    """A validating reader for the sections of a parsed YAML file. Errors give the file, section and key."""

    def __init__(self, content: dict[str, Any], origin: str) -> None:
        self._content = content
        self._origin = origin

    def mapping(self, name: str) -> dict[str, Any]:
        """Return a section as a dict, which is empty if the section is absent."""
        section = self._content.get(name, {})
        if not isinstance(section, dict):
            raise UserError(f"{self._origin}: {name}: must be a mapping; calibrate again")
        return section  # pyright: ignore[reportUnknownVariableType]

    def section(self, name: str, kind: type[Any]) -> Any:
        """Parse a section into the dataclass `kind`, using its defaults for missing keys."""
        types: dict[str, Any] = {f.name: f.type if f.type in (int, str, bool) else dict for f in fields(kind)}
        values = self._validated(name, types)
        try:
            return kind(**values)
        except UserError as error:
            raise UserError((f"{name}: ", error), place=self._origin) from None
        except TypeError as error:
            missing = str(error).partition(": ")[2] or str(error)
            raise UserError(f"{self._origin}: {name}: {missing} missing; calibrate again") from None

    def errors(self) -> dict[str, float]:
        """Return the calibration file's `errors` section, which maps arbitrary names to signed fit errors."""
        return self._validated("errors", dict.fromkeys(self.mapping("errors"), float), "number")

    def notes(self) -> tuple[str, ...]:
        """Return the `notes` section as strings."""
        notes: Any = self._content.get("notes") or []
        if not isinstance(notes, list):
            raise UserError(f"{self._origin}: notes: must be a list of texts; correct it")
        return tuple(map(str, cast("list[Any]", notes)))

    def numbers(self, name: str, known: Sequence[str]) -> dict[str, float]:
        """Return a section of finite, non-negative numbers, rejecting keys that are not in `known`."""
        return self._validated(
            name, dict.fromkeys(known, _NON_NEGATIVE), "number of 0 or more", "coefficient"
        )

    def _validated(
        self, name: str, types: dict[str, Any], expected: str = "", noun: str = "key"
    ) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for key, value in self.mapping(name).items():
            if key not in types:
                raise UserError(f"{self._origin}: {name}: unknown {noun} {key!r}; known: {', '.join(types)}")
            try:
                values[key] = _adapter(types[key]).validate_python(value, strict=True)
            except ValidationError:
                what = expected or types[key].__name__
                raise UserError(
                    f"{self._origin}: {name}.{key}: {value!r} is not a valid {what}; correct it"
                ) from None
        return values


SCHEMA_VERSION: Final = 1
MAX_COEFFICIENTS: Final = 10
SECTIONS: Final = (
    "schema_version",
    "stamp",
    "settings",
    "coefficients",
    "derived",
    "experts",
    "errors",
    "notes",
)

COEFFICIENTS: Final = (
    "decode_base_s",
    "decode_per_seq_s",
    "decode_per_context_token_s",
    "prefill_base_s",
    "prefill_per_token_s",
    "prefill_per_attention_s",
    "graph_host_s",
    "eager_host_s",
    "host_per_seq_s",
    "admission_s",
    "admission_per_seq_s",
    "dispersed_kv_factor",
    "experts_s",
    "admission_per_token_s",
)
"""The `ReplicaCost` fields that a calibration supplies, fitted or derived. Append new ones at the end."""
_REQUIRED: Final = COEFFICIENTS[: COEFFICIENTS.index("experts_s")]
"""The coefficients that every file must contain. The others fall back to their `ReplicaCost` defaults."""


@dataclass(frozen=True, slots=True)
class Provenance:
    """The provenance of a calibration: the GPU, model, engine and data that it was fitted to.

    Attributes:
        method: `measured`, or `transferred` if scaled from another GPU's calibration by the analytic model.
        data: The SHA-256 of each fitted data file, by file name.
        development_trace: The name of the single trace among those files, or empty.
        engine_from: The calibration whose engine-wide coefficients were copied, or empty.
    """

    gpu: str
    model: str
    tp: int
    dtype: str
    engine: str
    engine_version: str
    method: str
    date: str
    data: Mapping[str, str]
    development_trace: str = ""
    engine_from: str = ""

    @property
    def engine_key(self) -> tuple[str, ...]:
        """The provenance fields on which calibrations must agree to be used in the same simulation."""
        return (self.gpu, self.model, self.dtype, self.engine, self.engine_version, self.method)

    def __str__(self) -> str:
        return (
            f"{self.model} {self.dtype} on {self.gpu} at tp {self.tp}, {self.engine} {self.engine_version} "
            f"({self.method})"
        )


@dataclass(frozen=True, slots=True)
class EngineSettings:
    """The engine settings under which the calibration data was measured, named as in vLLM."""

    max_num_seqs: int
    max_num_batched_tokens: int
    block_size: int
    kv_capacity_tokens: int
    max_model_len: int = 40960
    enable_prefix_caching: bool = True
    capture_tokens: int = 256
    async_scheduling: bool = True
    blocking_launch: bool = False

    def __post_init__(self) -> None:
        """Reject counts below 1, except that `capture_tokens` may be 0 for no CUDA graphs."""
        for name in (
            "max_num_seqs",
            "max_num_batched_tokens",
            "block_size",
            "kv_capacity_tokens",
            "max_model_len",
        ):
            if getattr(self, name) < 1:
                raise UserError(f"{name} is {getattr(self, name)}; give 1 or more")
        if self.capture_tokens < 0:
            raise UserError(f"capture_tokens is {self.capture_tokens}; give 0 or more")


@dataclass(frozen=True, slots=True)
class Calibration:
    """An engine's fitted step-time model, with its provenance and fit errors.

    Attributes:
        fitted: The names of the coefficients that the data determined.
        errors: The relative errors of the fit, as fractions, by name.
    """

    stamp: Provenance
    settings: EngineSettings
    cost: ReplicaCost
    fitted: tuple[str, ...]
    errors: Mapping[str, float]
    notes: tuple[str, ...] = ()
    path: Path | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        if len(self.fitted) > MAX_COEFFICIENTS:
            raise UserError(
                f"{self.path or 'calibration'}: coefficients: {len(self.fitted)} fitted; {MAX_COEFFICIENTS} at "
                "most, or it over-fits"
            )

    def require(self, **wanted: str | int) -> None:
        """Raise `UserError` unless the calibration's provenance matches every keyword, such as `gpu="H200"`."""
        for name, value in wanted.items():
            have = getattr(self.stamp, name)
            if have != value:
                raise UserError(
                    f"{self.path or 'calibration'}: made for {name} {have}, wanted for {value} ({self.stamp}); "
                    "calibrate for it, or give a calibration of it"
                )


def to_yaml(calibration: Calibration) -> str:
    """Serialize a calibration to YAML."""
    cost = calibration.cost
    values = {name: float(f"{getattr(cost, name):.5g}") for name in COEFFICIENTS}
    stamp = {key: value for key, value in asdict(calibration.stamp).items() if value not in ("", {})}
    content = {
        "schema_version": SCHEMA_VERSION,
        "stamp": {**stamp, "data": dict(calibration.stamp.data)},
        "settings": asdict(calibration.settings),
        "coefficients": {name: values[name] for name in COEFFICIENTS if name in calibration.fitted},
        "derived": {
            name: values[name]
            for name in COEFFICIENTS
            if name not in calibration.fitted and (values[name] or name in _REQUIRED)
        },
        **_experts(cost),
        "errors": {name: round(value, 4) for name, value in calibration.errors.items()},
        "notes": list(calibration.notes),
    }
    return yaml.safe_dump(content, sort_keys=False, width=118, allow_unicode=True)


def _experts(cost: ReplicaCost) -> dict[str, Any]:
    if not cost.num_experts:
        return {}
    return {"experts": {"num_experts": cost.num_experts, "experts_per_token": cost.experts_per_token}}


@dataclass(frozen=True, slots=True)
class _Experts:
    num_experts: int = 0
    experts_per_token: int = 0

    def __post_init__(self) -> None:
        if not 0 <= self.experts_per_token <= self.num_experts or (
            self.num_experts and not self.experts_per_token
        ):
            raise UserError(
                f"experts_per_token is {self.experts_per_token} of {self.num_experts}; give 1 to num_experts"
            )


def load_calibration(path: Path) -> Calibration:
    """Read and validate a calibration file, raising `UserError` with the file and key if it is invalid."""
    try:
        content = bounded_yaml.load(settings_file(path).read_bytes())
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error}); give a calibration file") from None
    except bounded_yaml.LimitError as error:
        raise UserError(bounded_yaml.explain(error, path)) from None
    except yaml.YAMLError as error:
        place = getattr(error, "problem_mark", None)
        line = f", line {place.line + 1}" if place is not None else ""
        raise UserError(f"{path}{line}: not YAML; `python -m sim calibrate` writes such files") from None
    return parse_calibration(content, str(path))


def parse_calibration(content: Any, origin: str) -> Calibration:
    """Build a calibration from parsed YAML, using `origin` as the file name in error messages."""
    if not isinstance(content, dict) or cast("dict[str, Any]", content).get("schema_version") not in range(
        1, SCHEMA_VERSION + 1
    ):
        raise UserError(
            f"{origin}: no calibration (schema_version {SCHEMA_VERSION}); `python -m sim calibrate` writes one"
        )
    content = cast("dict[str, Any]", content)
    for key in content:
        if key not in SECTIONS:
            raise UserError(f"{origin}: unknown section {key!r}; known: {', '.join(SECTIONS)}")
    reader = Sections(content, origin)
    stamp = reader.section("stamp", Provenance)
    settings = reader.section("settings", EngineSettings)
    fitted = reader.numbers("coefficients", COEFFICIENTS)
    derived = reader.numbers("derived", COEFFICIENTS)
    both = sorted(set(fitted) & set(derived))
    if both:
        raise UserError(f"{origin}: {both[0]} is both fitted and derived; remove one")
    values = derived | fitted
    for name in ("decode_base_s", "decode_per_context_token_s", "prefill_per_token_s"):
        if not values.get(name, 0.0) > 0.0:
            raise UserError(f"{origin}: coefficients: {name} is missing or 0; calibrate again")
    missing = [name for name in _REQUIRED if name not in values]
    if missing:
        raise UserError(f"{origin}: {missing[0]} is in neither coefficients nor derived; calibrate again")
    experts = reader.section("experts", _Experts)
    cost = ReplicaCost(
        gpu=stamp.gpu,
        model=stamp.model,
        tp=stamp.tp,
        kv_capacity_tokens=settings.kv_capacity_tokens,
        capture_tokens=settings.capture_tokens,
        async_scheduling=settings.async_scheduling,
        blocking_launch=settings.blocking_launch,
        source=f"{origin}: {stamp}",
        method="transferred" if stamp.method == "transferred" else "measured",
        **values,  # type: ignore[arg-type]
        num_experts=experts.num_experts,
        experts_per_token=experts.experts_per_token,
    )
    return Calibration(
        stamp=stamp,
        settings=settings,
        cost=cost,
        fitted=tuple(fitted),
        errors=reader.errors(),
        notes=reader.notes(),
        path=Path(origin),
    )
