"""Keeps the import paths of earlier releases working after modules were moved or merged.

An old path imports the very module that now holds its names, so classes keep their identity, pickles load and
patching works through either path. `python -m old.path` runs the new module. Nothing is loaded until it is asked for.
When you move a released module or package, add a row to `REGROUPED`, and to `MOVED` when you merge one into another.
The project's own code uses the new paths only.
"""

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Final

MOVED: Final = {
    "benchmarks.driver_load": "benchmarks.driver",
    "benchmarks.driver_world": "benchmarks.driver",
    "benchmarks.engine_script_draws": "benchmarks.engine_script",
    "benchmarks.fleet_sharing": "benchmarks.studies.fleet_sharing",
    "benchmarks.planner_accuracy": "benchmarks.studies.planner_accuracy",
    "benchmarks.planner_evaluation": "benchmarks.studies.planner_evaluation",
    "benchmarks.planner_hindsight": "benchmarks.studies.planner_hindsight",
    "benchmarks.routing_script": "benchmarks.routing",
    "executor.assembly": "executor.runtime.assembly",
    "executor.batch_job": "executor.runtime.batch_job",
    "executor.checkpoints": "executor.store.checkpoints",
    "executor.driver": "executor.runtime.driver",
    "executor.engines.call_parser": "executor.engines.features",
    "executor.engines.fake_engine": "executor.testing.fake_engine",
    "executor.engines.fake_handover": "executor.testing.fake_engine",
    "executor.engines.fake_listener": "executor.testing.fake_server",
    "executor.engines.fake_server": "executor.testing.fake_server",
    "executor.engines.generation": "executor.engines.client",
    "executor.engines.kv_connector": "executor.vllm_plugins.kv_connector",
    "executor.engines.kv_files": "executor.vllm_plugins.kv_files",
    "executor.engines.metrics": "executor.engines.client",
    "executor.engines.port_pool": "executor.launchers.port_pool",
    "executor.engines.refresh": "executor.engines.replica",
    "executor.engines.slots": "executor.engines.turns",
    "executor.engines.sync": "executor.engines.replica",
    "executor.engines.tasks": "executor.engines.serving",
    "executor.engines.transport": "executor.engines.client",
    "executor.engines.worker_extension": "executor.vllm_plugins.worker_extension",
    "executor.environments.arithmetic": "executor.environments.builtin.arithmetic",
    "executor.environments.builtin._agent": "executor.environments._agents.environment",
    "executor.environments.cipher": "executor.environments.builtin.cipher",
    "executor.environments.code_agent": "executor.environments.builtin.code_agent",
    "executor.environments.dapo_math": "executor.environments.builtin.dapo_math",
    "executor.environments.gsm8k": "executor.environments.builtin.gsm8k",
    "executor.environments.r2e_gym": "executor.environments.builtin.r2e_gym",
    "executor.environments.search_r1": "executor.environments.builtin.search_r1",
    "executor.evaluating": "executor.startup.planning",
    "executor.evidence": "executor.store.evidence",
    "executor.fleet.demand": "libra.fleet._pooled",
    "executor.giving_up": "executor.runtime.giving_up",
    "executor.heartbeat": "executor.clock",
    "executor.hybrid._work": "executor.hybrid.share",
    "executor.identity": "executor.store.run_folder",
    "executor.journal": "executor.store.journal",
    "executor.launching": "executor.startup.launching",
    "executor.layout": "executor.startup.plan",
    "executor.load_files": "executor.shared_load",
    "executor.node_checks": "executor.startup.preflight",
    "executor.plan": "executor.startup.plan",
    "executor.planning": "executor.startup.planning",
    "executor.preflight": "executor.startup.preflight",
    "executor.progress": "executor.store.checkpoints",
    "executor.run": "executor.runtime.attempt",
    "executor.run_folder": "executor.store.run_folder",
    "executor.run_state": "executor.store.run_state",
    "executor.solving": "executor.world.solving",
    "executor.status": "executor.runtime.status",
    "executor.supervisor": "executor.runtime.supervisor",
    "executor.trainer.attention": "executor.trainer._megatron.attention",
    "executor.trainer.backend._adam": "executor.trainer._common.adam",
    "executor.trainer.backend._backend": "executor.trainer._common.backend",
    "executor.trainer.backend._blocks": "executor.trainer._common.blocks",
    "executor.trainer.backend._loss": "executor.trainer._common.loss",
    "executor.trainer.backend._megatron": "executor.trainer._megatron.backend",
    "executor.trainer.backend.attention": "executor.trainer._megatron.attention",
    "executor.trainer.backend.checkpoint": "executor.trainer._megatron.checkpoint",
    "executor.trainer.backend.exchange": "executor.trainer._common.exchange",
    "executor.trainer.backend.export": "executor.trainer._megatron.export",
    "executor.trainer.backend.grpo": "executor.trainer._megatron.grpo",
    "executor.trainer.backend.kernels": "executor.trainer._common.kernels",
    "executor.trainer.backend.layers": "executor.trainer._megatron.layers",
    "executor.trainer.backend.megatron_cpu": "executor.trainer._megatron.megatron_cpu",
    "executor.trainer.backend.model": "executor.trainer._megatron.model",
    "executor.trainer.backend.optimizer": "executor.trainer._megatron.optimizer",
    "executor.trainer.backend.publishing": "executor.trainer._loop.publishing",
    "executor.trainer.backend.rank": "executor.trainer._loop.rank",
    "executor.trainer.backend.server": "executor.trainer._loop.server",
    "executor.trainer.backend.shards": "executor.trainer._megatron.shards",
    "executor.trainer.backend.training": "executor.trainer._loop.training",
    "executor.trainer.backend.transfer": "executor.trainer._common.transfer",
    "executor.trainer.checkpoint": "executor.trainer._megatron.checkpoint",
    "executor.trainer.export": "executor.trainer._megatron.export",
    "executor.trainer.grpo": "executor.trainer._megatron.grpo",
    "executor.trainer.logprobs": "executor.trainer._megatron.grpo",
    "executor.trainer.megatron_cpu": "executor.trainer._megatron.megatron_cpu",
    "executor.trainer.model": "executor.trainer._megatron.model",
    "executor.trainer.optimizer": "executor.trainer._megatron.optimizer",
    "executor.trainer.rank": "executor.trainer._loop.rank",
    "executor.trainer.results": "executor.trainer.batch",
    "executor.trainer.server": "executor.trainer._loop.server",
    "executor.trainer.switches": "executor.trainer.spec",
    "executor.trainer.training": "executor.trainer._loop.training",
    "executor.trainer.transfer": "executor.trainer._common.transfer",
    "libra.causal.predictor_config": "libra.causal.predictor",
    "libra.config.engine": "libra.config.schema",
    "libra.config.env_refused": "libra.config.env_table",
    "libra.config.env_rows": "libra.config.env_table",
    "libra.config.evaluation": "libra.config.planning",
    "libra.config.evidence": "libra.config.router_files",
    "libra.config.fleet_dual": "libra.config.fleet",
    "libra.config.fleet_pipeline": "libra.config.fleet",
    "libra.config.fleet_schema": "libra.config.fleet",
    "libra.config.locate": "libra.config.document",
    "libra.config.shared_load": "libra.config.router_files",
    "libra.core.closing": "libra.core.reduce",
    "libra.core.gpus": "libra.core.state",
    "libra.core.plan_events": "libra.core.events",
    "libra.core.residence": "libra.core.reduce",
    "libra.core.resource_views": "libra.core.views",
    "libra.core.unasked": "libra.core.reduce",
    "libra.cost.analytic": "libra.cost.serving.analytic",
    "libra.cost.calibration": "libra.cost.serving.calibration",
    "libra.cost.fit": "libra.cost.serving.fit",
    "libra.cost.oracle": "libra.cost.serving.operator_tables",
    "libra.cost.points": "libra.cost.serving.fit",
    "libra.cost.rollout": "libra.cost.serving.step_time",
    "libra.cost.serving._precision": "libra.cost.serving._transfer",
    "libra.cost.tables": "libra.cost.serving.sources",
    "libra.cost.train": "libra.cost.training.step_time",
    "libra.cost.train_choice": "libra.cost.training.layout_search",
    "libra.cost.train_compute": "libra.cost.training.step_time",
    "libra.cost.train_layout": "libra.cost.training.layout",
    "libra.cost.train_memory": "libra.cost.training.memory",
    "libra.cost.yaml_sections": "libra.cost.serving.calibration",
    "libra.fleet.allocators.holder": "libra.fleet.allocators.holders",
    "libra.fleet.checks": "libra.fleet.ledger",
    "libra.fleet.commands": "libra.fleet.events",
    "libra.fleet.coordinator": "libra.fleet.control",
    "libra.fleet.plan": "libra.fleet.view",
    "libra.fleet.policy": "libra.fleet.controller",
    "libra.fleet.running": "libra.fleet.member",
    "libra.planner.packing": "libra.planner.placement",
    "libra.planner.rates": "libra.planner.step_model",
    "libra.planner.schedule": "libra.planner.transition",
    "libra.planner.side_by_side": "libra.planner.step_model",
    "libra.planner.solution": "libra.planner.search",
    "libra.planner.steps": "libra.planner.transition",
    "libra.planner.transition_run": "libra.planner.transition",
    "libra.policies.borrowing": "libra.policies.planning.borrowing",
    "libra.policies.bucket_queues": "libra.policies.routing.cmlfq",
    "libra.policies.buckets": "libra.policies.routing.buckets",
    "libra.policies.cache_moves": "libra.policies.routing.cache_moves",
    "libra.policies.cmlfq": "libra.policies.routing.cmlfq",
    "libra.policies.cmlfq_config": "libra.policies.routing.cmlfq_config",
    "libra.policies.cmlfq_cost": "libra.policies.routing.cmlfq_cost",
    "libra.policies.collection": "libra.policies.recovery",
    "libra.policies.copy_costs": "libra.policies.routing.cache_moves",
    "libra.policies.draining": "libra.policies.planning.lending",
    "libra.policies.failure": "libra.policies.guard",
    "libra.policies.finish_time": "libra.policies.routing.finish_time",
    "libra.policies.id_turn": "libra.policies.routing.id_turn",
    "libra.policies.intake": "libra.policies.admission",
    "libra.policies.la_mlfq": "libra.policies.routing.la_mlfq",
    "libra.policies.lending": "libra.policies.planning.lending",
    "libra.policies.length_aware": "libra.policies.routing.length_aware",
    "libra.policies.length_history": "libra.policies.planning.length_history",
    "libra.policies.load_balance": "libra.policies.routing.load_balance",
    "libra.policies.oracle": "libra.policies.routing.oracle",
    "libra.policies.placement": "libra.policies.routing.placement",
    "libra.policies.plan_change": "libra.policies.planning.plan_change",
    "libra.policies.replan": "libra.policies.planning.replan",
    "libra.policies.replan_triggers": "libra.policies.planning.replan",
    "libra.policies.replica_loads": "libra.policies.routing.replica_loads",
    "libra.policies.scouts": "libra.policies.routing.la_mlfq",
    "libra.policies.soonest_finish": "libra.policies.routing.soonest_finish",
    "libra.policies.srpt": "libra.policies.routing.srpt",
    "libra.policies.turn_watch": "libra.policies.routing.la_mlfq",
    "libra.policies.waiting": "libra.policies.routing.placement",
    "libra.policies.work": "libra.policies.routing.srpt",
    "libra.record.cluster_rows": "libra.record.derived.cluster",
    "libra.record.columns": "libra.record.derived.columns",
    "libra.record.derive": "libra.record.derived.derive",
    "libra.record.evidence_lines": "libra.record.evidence",
    "libra.record.extract": "libra.record.rows",
    "libra.record.figure_groups": "libra.record.figures",
    "libra.record.lives": "libra.record.derived.trajectories",
    "libra.record.migration_rows": "libra.record.derived.trajectories",
    "libra.record.plan_changes": "libra.record.metrics",
    "libra.record.plan_rows": "libra.record.derived.cluster",
    "libra.record.pool_rows": "libra.record.derived.cluster",
    "libra.record.replica_lives": "libra.record.derived.replicas",
    "libra.record.run_evidence": "libra.record.evidence",
    "libra.workloads.describe": "libra.workloads.check",
    "libra.workloads.distributions": "libra.workloads.preset",
    "libra.workloads.synthetic_turns": "libra.workloads.synthetic",
    "libra.workloads.trajectory_facts": "libra.workloads.turn_table",
    "libra.workloads.turn_columns": "libra.workloads.turn_table",
    "sim.calibrate": "sim.validation.calibrate",
    "sim.documents": "sim.api",
    "sim.engine.admission": "sim.model.engine.skip",
    "sim.engine.flight": "sim.model.engine.skip",
    "sim.engine.holds": "sim.model.engine.shell",
    "sim.engine.recount": "sim.model.engine.skip",
    "sim.engine.reference_admission": "sim.model.engine.reference",
    "sim.engine.reference_blocks": "sim.model.engine.reference",
    "sim.engine.reference_sequence": "sim.model.engine.reference",
    "sim.engine.segment": "sim.model.engine.skip",
    "sim.engine.skip_handover": "sim.model.engine.skip",
    "sim.engine.skip_sequence": "sim.model.engine.skip",
    "sim.evidence": "sim.runner.assembly",
    "sim.fidelity": "sim.validation.plots",
    "sim.fleet.codec": "sim.fleet.record",
    "sim.fleet.figures": "libra.fleet_runs.figures",
    "sim.fleet.prices": "sim.fleet.fluid",
    "sim.fleet.rollout_curve": "sim.fleet.fluid",
    "sim.fleet.shares": "libra.fleet_runs.timeline",
    "sim.fleet.timeline": "libra.fleet_runs.timeline",
    "sim.fleet.turn_pipeline": "sim.fleet.turns",
    "sim.fleet.turn_ranks": "sim.fleet.turns",
    "sim.fleet.turn_source": "sim.fleet.turns",
    "sim.fleet.work_times": "sim.fleet.tenant",
    "sim.inputs.arguments": "libra.config._arguments",
    "sim.inputs.policy_pickle": "libra.config.policies._pickling",
    "sim.plots.fonts": "libra.results._plots.fonts",
    "sim.plots.gantt": "libra.results._plots.gantt",
    "sim.plots.gpu_time": "libra.results._plots.gpu_time",
    "sim.plots.inline": "libra.results._plots.inline",
    "sim.plots.latency": "libra.results._plots.latency",
    "sim.plots.pools": "libra.results._plots.pools",
    "sim.plots.style": "libra.results._plots.style",
    "sim.plots.utilisation": "libra.results._plots.utilisation",
    "sim.route_accuracy.normal": "sim.validation.route_accuracy.bayes",
    "sim.validate": "sim.validation.validate",
    "sim.world.unnoticed": "sim.model.world.replica",
}
"""Old module path to new."""
REGROUPED: Final = {
    "sim._as_asked": "sim.runner._as_asked",
    "sim._fitted_sizes": "sim.runner._fitted_sizes",
    "sim._policy_check": "sim._calls.policy_check",
    "sim._policy_faults": "sim._calls.policy_faults",
    "sim._removable": "sim.sweeps._removable",
    "sim._replay_result": "sim.runner._replay_result",
    "sim._searching": "sim.search._searching",
    "sim._sweep_job": "sim._calls.sweep_job",
    "sim._warnings": "sim._calls.warnings",
    "sim.advice._calibration": "sim.advice._costs.calibration",
    "sim.advice._memory": "sim.advice._costs.memory",
    "sim.advice._models": "sim.advice._costs.models",
    "sim.advice._pricing": "sim.advice._costs.pricing",
    "sim.advice._readers.easyr1": "sim.advice._readers.dialects.easyr1",
    "sim.advice._readers.nemo_rl": "sim.advice._readers.dialects.nemo_rl",
    "sim.advice._readers.shell": "sim.advice._readers.syntax.shell",
    "sim.advice._readers.slime": "sim.advice._readers.dialects.slime",
    "sim.advice._readers.trl": "sim.advice._readers.dialects.trl",
    "sim.advice._readers.trl_program": "sim.advice._readers.dialects.trl_program",
    "sim.advice._readers.values": "sim.advice._readers.syntax.values",
    "sim.advice._readers.verl": "sim.advice._readers.dialects.verl",
    "sim.advice._readers.words": "sim.advice._readers.syntax.words",
    "sim.advice._stages": "sim.advice._costs.stages",
    "sim.advice._trainers": "sim.advice._costs.trainers",
    "sim.assembly": "sim.runner.assembly",
    "sim.attempts": "sim.runner.attempts",
    "sim.bounds": "sim.model.bounds",
    "sim.cli._colocated_plans": "sim.cli._plans.colocated_plans",
    "sim.cli.planning": "sim.cli._plans.planning",
    "sim.cli.simulated_plans": "sim.cli._plans.simulated_plans",
    "sim.cli.writing": "sim.results._writing",
    "sim.clock": "sim.model.clock",
    "sim.cluster": "sim.model.cluster",
    "sim.config": "sim.model.config",
    "sim.driver": "sim.model.driver",
    "sim.endings": "sim.runner.endings",
    "sim.engine": "sim.model.engine",
    "sim.evaluation": "sim.runner.evaluation",
    "sim.event_loop": "sim.model.event_loop",
    "sim.inputs": "sim.runner.inputs",
    "sim.locks": "sim.runner.locks",
    "sim.plots": "sim.results.plots",
    "sim.plots.fleet": "sim.fleet._plot",
    "sim.provenance": "sim.runner.provenance",
    "sim.replacing": "sim.sweeps.replacing",
    "sim.report": "sim.results.report",
    "sim.report._advice": "sim.advice._report",
    "sim.results._hints": "sim.results._explaining.hints",
    "sim.results._learning": "sim.results._explaining.learning",
    "sim.results._unused": "sim.results._explaining.unused",
    "sim.results.bottleneck": "sim.results._explaining.bottleneck",
    "sim.results.conditions": "sim.results._explaining.conditions",
    "sim.results.explanation": "sim.results._explaining.explanation",
    "sim.results.summary": "sim.results._explaining.summary",
    "sim.route_accuracy": "sim.validation.route_accuracy",
    "sim.simulation": "sim.runner.simulation",
    "sim.stats": "sim.results.stats",
    "sim.sweeps._backends": "sim.sweeps._workers.choice",
    "sim.sweeps.element": "sim.sweeps._workers.element",
    "sim.sweeps.ray_tasks": "sim.sweeps._workers.ray_tasks",
    "sim.sweeps.slurm_array": "sim.sweeps._workers.slurm_array",
    "sim.sweeps.workers": "sim.sweeps._workers.processes",
    "sim.traces": "sim.validation.traces",
    "sim.world": "sim.model.world",
}
"""Modules and packages that moved as a whole. A package takes along every module that has no row of its own."""
_EMPTIED: Final = {"executor.trainer.backend"}
"""Packages that have no folder, since all their modules have moved."""


def current_path(name: str) -> str:
    """Return the path that a module has now. Any path that has not moved is returned as it is."""
    return _NEW_PATHS.get(name) or _below(name, _NEW_PATHS)


def path_before_regrouping(name: str) -> str:
    """Return the path by which stored digests name a module, so that moving it changes none of them."""
    return _OLD_PATHS.get(name) or _below(name, _OLD_PATHS)


def moved_attribute(package: str, name: str) -> ModuleType:
    """Return the module that once was `package.name`, for the package's `__getattr__`. Raises AttributeError."""
    if f"{package}.{name}" not in REGROUPED:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return import_module(f"{package}.{name}")


def _below(name: str, paths: Mapping[str, str]) -> str:
    """Return `name` below the other path of its nearest package that has one."""
    package, _, child = name.rpartition(".")
    return f"{paths.get(package) or _below(package, paths)}.{child}" if package else name


_NEW_PATHS: Final = MOVED | REGROUPED
_OLD_PATHS: Final = {new: old for old, new in REGROUPED.items()}
# `from old_package import module` asks for the module below the package's new path.
_NEW_PATHS.update(
    {asked: new for old, new in _NEW_PATHS.items() if (asked := _below(old, _NEW_PATHS)) != new}
)


class _Aliases(MetaPathFinder, Loader):
    """Finds and loads the old paths."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in _EMPTIED:
            return ModuleSpec(fullname, None, is_package=True)
        new = current_path(fullname)
        return ModuleSpec(fullname, self) if new != fullname and find_spec(new) else None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns what `sys.modules` holds after this call, so the empty `module` is discarded.
        sys.modules[module.__name__] = import_module(current_path(module.__name__))

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that `python -m` runs for an old path."""
        new = current_path(fullname)
        source = f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)"
        return compile(source, f"<{fullname}>", "exec")


# First, so that a file which an older installation left at an old path is never loaded.
sys.meta_path.insert(0, _Aliases())
