# The label under which each of these classes is hashed (hashes.py). Runs store the hashes, so never edit it.
executor.environments.base: Closing End Environment EnvironmentEpisode Message Observation ParsedCall Prepared
  TakesParsedCalls Task ToolCall TurnRules
executor.environments.builtin.arithmetic: Arithmetic ArithmeticConfig ArithmeticEpisode
executor.environments.builtin.cipher: Cipher CipherConfig CipherEpisode
executor.environments.builtin.code_agent: CodeAgent CodeAgentConfig ProgramEpisode
executor.environments.builtin.compare: Compare CompareConfig
executor.environments.builtin.dapo_math: CheckedDialogue DapoMath DapoMathConfig
executor.environments.builtin.dataset: Dataset DatasetConfig SingleTurn
executor.environments.builtin.gsm8k: Gsm8k Gsm8kConfig
executor.environments.builtin.lookup: Lookup LookupConfig
executor.environments.builtin.r2e_gym: R2EGym R2EGymConfig RepairEpisode
executor.environments.builtin.search_r1: SearchR1 SearchR1Config
executor.environments.dialogue: Dialogue DialogueConfig Toolbox
executor.environments.playback: Playback PlayedEpisode
executor.environments.registry: EnvironmentEntry
executor.environments.task_data: ColumnsConfig TaskData
executor.episodes: Episode
executor.programs.judge: Case Verdict
executor.repos.files: Files
executor.tools.calculator: CalculatorError
executor.tools.isolation: FoundOnce Isolation
executor.tools.line_programs: LinePrograms
executor.tools.math_grader: GraderConfig MathGrader
executor.tools.output: CappedOutput
executor.tools.process: OutputLimits
executor.tools.queueing: SlotWaits Slots WorkLimit
executor.tools.result: EnvironmentFailed ToolResult
executor.tools.sandbox: Sandbox SandboxConfig
executor.tools.search.base: Hit SearchBackend SearchError SearchTimeout
executor.tools.search.fts5: Fts5Search
executor.tools.search.searxng: SearxngConfig SearxngSearch
executor.tools.workspace: Workspace Workspaces
executor.trainer.batch: Sample Streamed
executor.trainer.packing: Packed
executor.trainer.spec: Switches
libra.api: libra.api
libra.causal.evidence: PromptEvidence
libra.causal.group_progress: GroupProgress
libra.causal.history: CompletedTrajectory Histories Live ToolReturn
libra.causal.length: Lengths OnlineLengths PromptLengths
libra.causal.predictor: PredictorConfig RestPredictor ReturnSums
libra.causal.rest: Rest Shape
libra.causal.signals: CausalState SignalConfig Signals
libra.causal.spread: Spread
libra.causal.tool_waits: ToolWaits
libra.causal.tree: Estimate PrefixTrees TreeConfig
libra.causal.window: Estimates Fit Prior Sample
libra.config.fleet: ResolvedFleet
libra.config.resolve: Resolved
libra.core.actions: AbortTurn AccumulateGradients DeclinePlan DrainReplica DropTrajectory EvictTrajectory
  FetchPrompts LoadWeights MigrateTrajectory PrepareEnvironment PublishWeights RequeueGroup ResizeTrainer
  SetTimer SkipGroup SleepReplica SolvePlan StartReplica StartTrainStep StartTrajectory StopReplica StopRun
  SubmitTurn WakeReplica
libra.core.controller_config: ControllerConfig
libra.core.events: ActionFailed EnvironmentPrepared GradientsAccumulated MetricsSampled PeerLoadsSampled
  PlanReady PromptsFetched ReplicaDrained ReplicaLost ReplicaReady ReplicaStopped RunEnding RunStarted
  SourceExhausted TimerFired ToolReturned TrainStepFinished TrainerResized TrajectoriesDropped
  TrajectoryArrived TrajectoryFinished TrajectoryMigrated TrajectoryScored TrajectoryStarted TurnFailed
  TurnFinished TurnPlaced WeightsLoaded WeightsPublished
libra.core.ids: DropReason EndReason FailureKind NextStep Place ReplicaStatus Supply ToolStatus Word
libra.core.invariants: InvariantViolation
libra.core.state: ClusterState GpuLedger
libra.core.step: Step
libra.core.views: ClusterView GroupView ReplicaView SampledMetrics SlotUsage TrainerView TrajectoryView
libra.cost.collectives: Fabric Group
libra.cost.hardware: Gpu Model
libra.cost.migration: MigrationCost
libra.cost.serving.calibration: Calibration
libra.cost.serving.fit: Points
libra.cost.serving.step_time: ReplicaCost
libra.cost.stamped: StampedValue
libra.cost.training.layout: TrainLayout
libra.cost.training.step_time: TrainCost TrainCostConfig TrainStepTime
libra.cost.transitions: TransitionCost
libra.elastic.loan: Loan Order
libra.errors: MissingFile PolicyError ResultWarning RunFinished UserError
libra.fleet.allocators.rollout: Rollout
libra.fleet.control: ControlPlane
libra.fleet.controller: FleetController FleetStep
libra.fleet.demand: Demand
libra.fleet.events: ProgressReported
libra.fleet.member: Do Get Member Running Until Work
libra.fleet.names: Priority Role
libra.fleet.pipeline: MoveCosts PipelineSpec
libra.fleet.progress: Progress StreamKey
libra.fleet.registration: Pool RegistrationRefused
libra.fleet.state: Pipeline Rank
libra.fleet.topology: GpuShare
libra.fleet.view: Allocator FleetPlan FleetView GangView Move PipelineView
libra.methods.greso: Greso GresoConfig
libra.methods.laminar: Laminar LaminarConfig LaminarTraining
libra.methods.overlap: OverlapConfig OverlapTraining ReadyFirst
libra.methods.pace: PaceAdmission PaceAdmissionConfig PaceRouter PaceRouterConfig PaceTraining
libra.methods.residual_cost: ResidualCost ResidualCostConfig
libra.methods.rollpacker: RollPacker RollPackerConfig
libra.methods.seer: Seer SeerConfig
libra.planner.evaluation: Evaluation Simulated
libra.planner.history: TrajectorySizes
libra.planner.placement: Machines
libra.planner.plan: Plan
libra.planner.problem: Constraints Problem TrainerAbilities
libra.planner.transition: ActivePlan Outcome Schedule Start Stop Transition TransitionConfig TransitionRun
libra.policies.admission: Admission AdmissionConfig Intake IntakeConfig
libra.policies.base: Policy
libra.policies.colocation: Spreading
libra.policies.dynamic_sampling: DynamicSampling
libra.policies.failure_rate: FailureRate
libra.policies.guard: Guard
libra.policies.kv_aware: HeldRouting KvAware KvAwareConfig KvBudget
libra.policies.over_provision: OverProvision OverProvisionConfig
libra.policies.planning.borrowing: Borrower
libra.policies.planning.lending: Lending Waits
libra.policies.planning.length_history: LengthHistory Trend
libra.policies.planning.measured: MeasuredCost Measurements
libra.policies.planning.plan_change: PlanChange
libra.policies.planning.replan: Replan ReplanConfig Triggers
libra.policies.planning.splitter: Split Splitter
libra.policies.recovery: CollectionWatch Recovery RecoveryConfig
libra.policies.registry: PolicyEntry
libra.policies.routing.buckets: Bucket
libra.policies.routing.cache_moves: CacheMoves CopyCosts
libra.policies.routing.cmlfq: BucketQueues Cmlfq
libra.policies.routing.cmlfq_config: CmlfqConfig
libra.policies.routing.cmlfq_cost: CmlfqCost CmlfqCostConfig
libra.policies.routing.finish_time: Chosen CopyPrices FinishTimes
libra.policies.routing.id_turn: IdTurn IdTurnConfig TurnVotes
libra.policies.routing.la_mlfq: BucketHistory LaMlfq LaMlfqConfig Scouts TurnWatch
libra.policies.routing.length_aware: LengthAware LengthAwareConfig LengthThresholds RoutingRule RoutingRules
libra.policies.routing.load_balance: LoadBalance LoadBalanceConfig
libra.policies.routing.oracle: Oracle OracleConfig
libra.policies.routing.placement: Placement WaitingLine
libra.policies.routing.replica_loads: Load ReplicaLoads
libra.policies.routing.soonest_finish: SoonestFinish TurnMoves
libra.policies.routing.srpt: Srpt SrptConfig WorkLedger
libra.policies.tail_batching: TailBatching TailBatchingConfig
libra.policies.take_back: TakeBack
libra.policies.train_loop: TrainLoop TrainLoopConfig
libra.ports: ClockPort EnvironmentPort Foresight PlannerPort Ports PromptSource RolloutEngines Solution
  TrainerPort
libra.record.reader: Run
libra.results.run: RecordedRun
libra.workloads.parquet: RunSource RunWorkload
libra.workloads.request_trace: RequestTraceWorkload
libra.workloads.synthetic: PresetWorkload
libra.workloads.table: Chunk
libra.workloads.turn_table: TurnTableWorkload
