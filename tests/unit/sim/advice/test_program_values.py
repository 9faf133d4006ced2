"""A value of a TRL program is the one that Python gives it, or is asked for with a `--set` that answers.

The oracle executes each generated program against stand-ins for TRL, peft, transformers and a module of the user.
"""

import dataclasses
import os
import re
import sys
import types
from random import Random
from unittest import mock

import pytest

from libra.core.errors import UserError
from sim.advice.readers.source import open_source, rewritten
from tests.support.examples import examples
from tests.unit.sim.advice.jobs import prepared

FIELDS = {
    "num_generations": 8,
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 1,
    "max_completion_length": 256,
    "max_steps": -1,
}
HEAD = """\
import argparse, contextlib, copy, dataclasses, functools, os, sys, vllm
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, Qwen3ForCausalLM
from trl import GRPOConfig, GRPOTrainer
from mine import REWARD_MODEL, coin, pick, rule, tune
JUDGE = 'Qwen/Qwen3-0.6B'
judges = {}
targets = ['q_proj']
def score():
    return judges.get(0)
def weighed(weight):
    def weighed_score():
        return score()
    return weighed_score
"""
BLOCKS = (
    *("if YES:", "if NO:", "if coin():", "if not coin():", "for _ in range(2):", "for _ in []:", "while NO:"),
    *(
        "with contextlib.suppress(KeyError):",
        "if NO:\n    pass\nelse:",
        "try:\n    {{}}[0]\nexcept KeyError:",
    ),
    *("def unused{i}():", "def used{i}():", "class Holder{i}:", "match coin():\n  case True:"),
)
CONSTANT_CHANGES = (
    *("N = {n}", "N += N", "N, other = {n}, 0", "(N := {n})", "for N in [{n}]: pass", "from mine import N"),
    *(
        "globals()['N'] = {n}",
        "from mine import *",
        "other = N = {n}",
        "NAME = 'Qwen/Qwen3-8B'",
        "other = {n}",
    ),
    *("def g{i}():\n    global N\n    N = {n}\ng{i}()", "def g{i}(N):\n    return N\ng{i}({n})"),
    *(
        "kw['{f}'] = {n}",
        "kw.update({f}={n})",
        "kw |= {{'{f}': {n}}}",
        "kw.clear()",
        "alias = kw; alias['{f}'] = {n}",
    ),
    *("options.size = {n}", "vars(options)['size'] = {n}", "options.size *= 2", "print(options, kw)"),
    "GRPOConfig = functools.partial(trl.GRPOConfig, gradient_accumulation_steps={n})",
)
OBJECT_CHANGES = (
    *("args.{f} = {n}", "args.{f} *= 2", "setattr(args, '{f}', {n})", "setattr(args, pick('{f}'), {n})"),
    *(
        "twin = args; twin.{f} = {n}",
        "[args][0].{f} = {n}",
        "pick(args).{f} = {n}",
        "tune(args)",
        "print(args)",
    ),
    *(
        "args = dataclasses.replace(args, {f}={n})",
        "dataclasses.replace(args, {f}={n})",
        "args = GRPOConfig()",
    ),
    *("vars(args)['{f}'] = {n}", "args.__dict__.update({f}={n})", "copy.copy(args).{f} = {n}", "N = {n}"),
    *("def g{i}(c):\n    c.{f} = {n}\ng{i}(args)", "def g{i}(args=args):\n    args.{f} = {n}\ng{i}()"),
    *(
        "def g{i}():\n    return args\ng{i}().{f} = {n}",
        "(lambda c: tune(c))(args)",
        "args.{f} = args.{f} * 2",
    ),
    *("spare = GRPOConfig({f}={n})", "spare = GRPOConfig(); spare.{f} = {n}", "spare = LoraConfig(r={n})"),
    *("lora = None", "lora = LoraConfig(r={n})", "if lora: lora.r = {n}", "model = 'Qwen/Qwen3-8B'"),
    *(
        "model = get_peft_model(pick(model), LoraConfig(r={n}))",
        "GRPOTrainer(NAME, args=GRPOConfig({f}={n}))",
    ),
    "judge = AutoModelForSequenceClassification.from_pretrained('Qwen/Qwen3-0.6B')",
)
NUMBERS = (
    *["{n}", "{n}", "N", "2 * N", "options.size"] * 4,
    "int(os.environ.get('SIZE', {n}))",
    *("{n} if NO else N", "{n} if coin() else 2", "size({n})", "Sizes().count"),
)
OPTIONS = (
    "parser.add_argument('--size', type=int, default={n})",
    "parser.add_argument('-s', '--size-of', dest='size', type=int, default=N)",
    "parser.add_argument('--size', type=int, default='{n}'); parser.add_argument('--max_steps')",
    "parser.add_argument('--size', type=lambda text: 2 * int(text), default={n})",
    "parser.add_argument('--size', type=int); parser.set_defaults(size={n})",
)
REWARDS = (
    *["rewards = [score]", "rewards = [score, rule, lambda: 0]", "rewards = score", "rewards = (weighed(2),)"]
    * 3,
    *(
        "rewards = [score, JUDGE]",
        "rewards = [score] + [JUDGE]",
        "rewards = [*[JUDGE], score]",
        "rewards = JUDGE",
    ),
    *("rewards = [os.environ['JUDGE']]", "rewards = [os.getenv('JUDGE')]", "rewards = [REWARD_MODEL]"),
    *("rewards = [f'{{JUDGE}}']", "rewards = list([JUDGE])", "rewards = [Sizes().judge]"),
    "known = {{'a': score, 'b': JUDGE if coin() else rule}}\nrewards = [known[name] for name in 'ab']",
    "known = {{'a': score, 'b': rule}}\nrewards = [known[name] for name in 'ab']",
    "rewards = [weighed(1), weighed(2)]",
    "def rule():\n    return 0\nrewards = [rule]",
    "rule = JUDGE\nrewards = [rule]\ndef rule():\n    return 0",
    "def same(each):\n    return each\nrewards = [same(rule), same(JUDGE)]",
    "def chosen():\n    if coin():\n        return [JUDGE]\n    return [score]\nrewards = chosen()",
)
REWARD_CHANGES = (
    *("rewards.append(JUDGE)", "rewards.append(rule)", "rewards += [JUDGE]", "rewards.insert(0, JUDGE)"),
    *("rewards[0] = JUDGE", "rewards.clear()", "same = rewards; same.extend([JUDGE])", "print(len(rewards))"),
    *(
        "def g{i}(some):\n    some.append(JUDGE)\ng{i}(rewards)",
        "rewards = [JUDGE]",
        "for _ in rewards: pass",
    ),
    *("judges[0] = AutoModelForCausalLM.from_pretrained(JUDGE)", "judges[0] = vllm.LLM(JUDGE)"),
    *("judges[0] = Qwen3ForCausalLM.from_pretrained(NAME)", "AutoModelForCausalLM.from_pretrained(JUDGE)"),
    *("if lora: lora.target_modules.append('o_proj')", "targets.append('o_proj')"),
)
TRAINERS = (
    "GRPOTrainer(model=model, reward_funcs=rewards, args=args, peft_config=lora).train()",
    "GRPOTrainer(model, rewards, args).train()",
    "trainer = GRPOTrainer(model, rewards, args)\ntrainer.train()\ntrainer.train(resume_from_checkpoint=NO)",
    "for _ in range({n}):\n    GRPOTrainer(model, rewards, args).train()",
    "[GRPOTrainer(model, rewards, args).train() for _ in range({n})]",
    "def run():\n    GRPOTrainer(model, rewards, args).train()\nrun(); run()",
    "def run():\n    GRPOTrainer(model, rewards, args).train()\nfor _ in range({n}): run()",
    "trainer = GRPOTrainer(model, rewards, args)\ntrainer.train()\nif coin(): trainer.train()",
    "trainer = GRPOTrainer(model, rewards, args)\nif coin(): trainer.train()\nelse: trainer.train()",
    "trainer = GRPOTrainer(model, rewards, args)\nleft = [0] * {n}\nwhile left: left.pop(); trainer.train()",
    "trainer = GRPOTrainer(model, reward_funcs=[score], args=args)\ntrainer.reward_funcs.append(JUDGE)\n"
    "trainer.train()",
    "trainer = GRPOTrainer(model, args=args)\ntrainer.args.{f} = {n}\ntrainer.train()",
    "trainer = GRPOTrainer(model, args=args)\ntune(trainer)\ntrainer.train()",
    "GRPOTrainer(**dict(model=model, args=args, peft_config=lora)).train()",
    "def run(config, peft=None):\n    GRPOTrainer(model, args=config, peft_config=peft).train()\nrun(args, lora)",
    "def run(config):\n    GRPOTrainer(model, args=config).train()\nrun(GRPOConfig() if NO else args)",
    "class Own(GRPOTrainer):\n    def log(self): pass\nOwn(model, args=args, peft_config=lora).train()",
    "class OwnTrainer(GRPOTrainer):\n    def __init__(self, model, args):\n        args.{f} = {n}\n"
    "        super().__init__(model, args=args)\nOwnTrainer(model, args=args).train()",
)


def indented(text):
    return "\n".join(f"    {line}" for line in text.split("\n"))


def program(random):
    def one(forms):
        values = {"n": random.choice((2, 4, 8)), "f": random.choice([*FIELDS]), "i": random.randrange(10**6)}
        return random.choice(forms).format(**values)

    def changes(forms):
        for _ in range(random.choice((0, 0, 1, 1, 2))):
            text = one(forms)
            while random.random() < 0.4:
                text = f"{(head := one(BLOCKS))}\n{indented(text)}"
                text += f"\n{head[4:-1]}" if head.startswith("def used") else ""
            yield text

    names = random.sample([*FIELDS], 4)
    keywords = [f"{name}={one(NUMBERS)}" for name in names[1:]] + ["**kw"] * random.randrange(2)
    start = [
        one(["import trl\nYES, NO = True, False\nN = {n}", "import trl\nYES = True\nNO = False\nN = {n}"]),
        one(
            [
                "NAME = 'Qwen/Qwen3-4B'\ndef size(n):\n    return n\nclass Sizes:\n    count, judge = {n}, JUDGE"
            ]
        ),
        f"kw = {one([f'dict({names[0]}={{n}})', f'{{{{{names[0]!r}: N}}}}'])}",
        f"parser = argparse.ArgumentParser()\n{one(OPTIONS)}\noptions = parser.parse_args()",
        *changes(CONSTANT_CHANGES),
    ]
    body = [
        f"args = GRPOConfig({', '.join(keywords)})",
        one(
            [
                "lora = None",
                "lora = LoraConfig(r={n}, target_modules=targets)",
                "lora = LoraConfig() if NO else None",
            ]
        ),
        one(["model = NAME", "model = AutoModelForCausalLM.from_pretrained(NAME)"]),
        *[one(["model = get_peft_model(model, LoraConfig(r={n}))"])] * (random.random() < 0.1),
        one(random.choice([REWARDS[:4], REWARDS[:4], REWARDS])),
        *changes(random.choice([OBJECT_CHANGES, REWARD_CHANGES])),
        one(TRAINERS[:2] * 12 + TRAINERS),
    ]
    if random.random() < 0.3:
        body = ["def main():", *map(indented, body), "if __name__ == '__main__':\n    main()"]
    return HEAD + "\n".join([*start, *body]) + "\n"


def executed(text, command, heads):
    """Return the settings with which the program trains."""
    trained = {}

    class Trainer:
        def __init__(self, model, reward_funcs=None, args=None, peft_config=None):
            self.model, self.args, self.lora = model, args, peft_config or getattr(model, "lora", None)
            self.reward_funcs = reward_funcs or []

        def train(self, resume_from_checkpoint=None):
            done = max(0, trained.get("max_steps", 0))
            trained.update(vars(self.args), model_name_or_path=getattr(self.model, "name", self.model))
            trained.update(use_peft=bool(self.lora), lora_r=self.lora.r if self.lora else 0)
            trained["lora_target_modules"] = " ".join(self.lora.target_modules) if self.lora else ""
            trained["max_steps"] += done
            rewards = (
                self.reward_funcs if isinstance(self.reward_funcs, list | tuple) else [self.reward_funcs]
            )
            has_model = any(not callable(each) or each() for each in rewards)
            trained["reward_model_name_or_path"] = "judge" if has_model else "none"

    def wrapped(model, lora):
        return types.SimpleNamespace(name=getattr(model, "name", model), lora=lora)

    module = types.ModuleType("stand_in")
    module.__all__, module.N, module.coin, module.pick = ["N"], 16, lambda: heads, lambda each: each
    module.tune = lambda config: setattr(getattr(config, "args", config), "max_completion_length", 77)
    fields = [*((name, int, value) for name, value in FIELDS.items()), ("use_vllm", bool, False)]
    module.GRPOConfig, module.GRPOTrainer = dataclasses.make_dataclass("GRPOConfig", fields), Trainer
    module.REWARD_MODEL, module.rule = "Qwen/Qwen3-0.6B", lambda: 0
    usual = dataclasses.field(default_factory=lambda: ["q_proj", "v_proj"])
    module.LoraConfig, module.get_peft_model = (
        dataclasses.make_dataclass("LoraConfig", [("r", int, 8), ("target_modules", list, usual)]),
        wrapped,
    )
    loader = types.SimpleNamespace(from_pretrained=lambda name: wrapped(name, None))
    module.AutoModelForCausalLM = module.AutoModelForSequenceClassification = loader
    module.Qwen3ForCausalLM, module.LLM = loader, loader.from_pretrained
    with (
        mock.patch.dict(sys.modules, dict.fromkeys(("trl", "peft", "transformers", "vllm", "mine"), module)),
        mock.patch.dict(os.environ, SIZE="16", JUDGE="Qwen/Qwen3-0.6B"),
        mock.patch.object(sys, "argv", ["train.py", *command]),
    ):
        exec(compile(text, "train.py", "exec"), {"__name__": "__main__"})
    return trained


def answered(path, truth):
    """Return the job after giving each `--set` that is asked for, and the lines that the questions name."""
    sets, lines = {}, []
    while True:
        try:
            source = open_source(path, sets, 8)
            if word := source.settings.entries["--model_name_or_path"].value.missing:
                raise UserError(f"{word}; give --set model_name_or_path=VALUE")
            return source, lines
        except UserError as error:
            question = str(error)
        names = re.findall(r"--set (\w+)=VALUE", question)
        assert names, question
        assert not sets.keys() & names, f"the answer is asked for again: {question}"
        lines += [int(re.search(r"train\.py:(\d+): ", question)[1])]
        sets |= {name: str(truth[name]) for name in names}


def read_and_true(job, truth):
    micro = truth["per_device_train_batch_size"]
    lora = job.cost_settings.get("trainer.lora", {"rank": 0, "target_modules": []})
    return (
        (job.model, job.n_samples, job.micro_batch_size, job.batch_size, job.max_new_tokens),
        (job.total_steps, lora["rank"], " ".join(lora["target_modules"])),
    ), (
        (
            *(truth["model_name_or_path"], truth["num_generations"], micro),
            *(8 * micro * truth["gradient_accumulation_steps"], truth["max_completion_length"]),
        ),
        (max(0, truth["max_steps"]), truth["lora_r"], truth["lora_target_modules"]),
    )


def test_no_value_of_a_generated_program_is_misread(tmp_path):
    counts = {"read": 0, "asked": 0}
    for seed in range(examples(1600)):
        random = Random(seed)
        text, command = program(random), random.choice([[], [], ["--size", "16"], ["--siz=4"]])
        try:
            truth = executed(text, command, heads=random.random() < 0.5) | {"lora_alpha": 8}
        except (SyntaxError, NameError, TypeError, AttributeError, IndexError):
            continue  # such as a star import in a function
        if (
            8
            * truth["per_device_train_batch_size"]
            * truth["gradient_accumulation_steps"]
            % truth["num_generations"]
        ):
            continue
        (tmp_path / "train.py").write_text(text)
        (tmp_path / "job.sh").write_text(f"python train.py {' '.join(command)}\n")
        source, lines = answered(tmp_path / ("job.sh" if command else "train.py"), truth)
        read, true = read_and_true(source.framework.read(source.settings), truth)
        assert read == true, f"seed {seed}, {command}:\n{text}"
        is_named = "a reward model" in str(source.settings.matching(source.framework.NOT_MODELLED))
        if truth["reward_model_name_or_path"] != "none":
            assert is_named, f"seed {seed}:\n{text}"
        counts["asked" if lines else "read"] += 1
    print(counts)
    assert min(counts.values()) > 0.1 * examples(1600)


PLAIN = """\
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification
from trl import GRPOConfig, GRPOTrainer

judge = AutoModelForSequenceClassification.from_pretrained("Qwen/Qwen3-0.6B")
policy = AutoModelForCausalLM.from_pretrained("Qwen/Qwen3-4B")
unused = LoraConfig(r=16)
args = GRPOConfig(use_vllm=True, max_completion_length=1024, max_steps=300)
{}
GRPOTrainer(model=policy, reward_funcs=judge, args=args).train()
"""
UNJUDGED = re.sub(r"judge = .*", "", PLAIN).replace("=judge", "=[len]")
PARSED = """\
from trl import GRPOConfig, GRPOTrainer, ModelConfig, TrlParser, get_peft_config
def main(training_args, model_args):
    {}
    GRPOTrainer(model_args.model_name_or_path, args=training_args, peft_config=get_peft_config(model_args)).train()
training_args, model_args = TrlParser((GRPOConfig, ModelConfig)).parse_args_and_config()
main(training_args, model_args)
"""


def written(folder, text, name="train.py"):
    (path := folder / name).write_text(text)
    return path


@pytest.mark.parametrize("name", ["train.py", "TRAIN.PY"])
@pytest.mark.parametrize("is_launched", [False, True])
def test_the_policy_and_its_adapter_are_those_that_the_trainer_gets(tmp_path, name, is_launched):
    path = written(tmp_path, PLAIN.format(""), name)
    path = written(tmp_path, f"python {name} --num_generations 2\n", "job.sh") if is_launched else path
    job = prepared(path, gpus=8, mean_response_tokens=50).job
    assert (job["model"], job["lora_rank"], job["steps"], job["n_samples"]) == ("Qwen3-4B", None, 300, 8)


def test_a_setting_in_a_branch_is_asked_for_by_its_line(tmp_path):
    path = written(tmp_path, PLAIN.format("QUICK = False\nif QUICK:\n    args.max_steps = 2"))
    with pytest.raises(
        UserError, match=r"train.py:11: the program computes max_steps; give --set max_steps=VALUE$"
    ):
        prepared(path, gpus=8, mean_response_tokens=50)
    for answer in ({"sets": {"max_steps": "300"}}, {"steps": 300}):
        assert prepared(path, gpus=8, mean_response_tokens=50, **answer).job["steps"] == 300
    source = open_source(path, {"max_steps": "300"}, 8)
    assert rewritten(source, {"--max_steps": "300"}, tmp_path) is None


def test_an_answer_counts_although_the_script_has_a_variable_of_its_name(tmp_path):
    written(tmp_path, PLAIN.format("").replace("300", "count()"))
    path = written(tmp_path, "max_steps=5\npython train.py $max_steps\n", "job.sh")
    assert prepared(path, gpus=8, mean_response_tokens=50, sets={"max_steps": "7"}).job["steps"] == 7


def test_an_open_learning_rate_is_not_replaced_by_the_default(tmp_path):
    path = written(tmp_path, UNJUDGED.format("args.learning_rate = rate()"))
    job = prepared(path, for_executor=True, gpus=2, mean_response_tokens=50)
    assert "learning_rate" in str(job.assumptions)


def test_a_model_that_is_not_decided_is_asked_for(tmp_path):
    path = written(tmp_path, PLAIN.format("").replace('"Qwen/Qwen3-4B"', 'os.getenv("M", "Qwen/Qwen3-4B")'))
    with pytest.raises(UserError, match=r"train.py:6: .*--set model_name_or_path=VALUE"):
        prepared(path, gpus=8, mean_response_tokens=50)
    answer = {"model_name_or_path": "Qwen/Qwen3-8B"}
    assert prepared(path, gpus=8, mean_response_tokens=50, sets=answer).job["model"] == "Qwen3-8B"


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        ("pass", 4),
        ("tune(training_args)", "train.py:3: what this line may set is not seen"),
        ("training_args.num_generations = 2", "train.py:3: the program computes num_generations"),
        ("model_args.use_peft = False", "train.py:3: the program computes use_peft"),
        ("class Own(GRPOConfig): max_steps: int = 5", "train.py:3: the program computes max_steps"),
    ],
)
def test_a_parsed_command_counts_unless_the_program_overrides_it(tmp_path, line, outcome):
    written(tmp_path, PARSED.format(line))
    command = "python train.py --model_name_or_path Qwen/Qwen3-4B --num_generations 4 --use_peft\n"
    try:
        source = open_source(written(tmp_path, command, "job.sh"), {}, 8)
        job = source.framework.read(source.settings)
        assert (job.model, job.cost_settings["trainer.lora"]["rank"]) == ("Qwen/Qwen3-4B", 16)
        found = [*source.warnings, job.n_samples][0]
    except UserError as error:
        found = error
    assert str(outcome) in str(found).replace(str(tmp_path), "")


def test_a_circular_value_gets_one_line(tmp_path):
    path = written(tmp_path, PLAIN.format("a = b; b = a").replace("1024", "a"))
    with pytest.raises(UserError, match=r"train.py: has a circular value"):
        open_source(path, {}, 8)


@pytest.mark.parametrize(
    ("old", "new", "topic"),
    [
        ("", "", ""),
        ("[len]", "[len, 'Qwen/Qwen3-0.6B']", "a reward model"),
        ("[len]", "'Qwen/Qwen3-0.6B'", "a reward model"),
        ("[len]", "AutoModelForSequenceClassification.from_pretrained('a/b')", "a reward model"),
        (
            "pass",
            "import transformers; judge = transformers.pipeline('sentiment-analysis')",
            "a reward model",
        ),
        ("pass", "for each in policy.lm_head.parameters(): each.requires_grad = False", "frozen"),
        ("pass", "policy.lm_head.requires_grad_(False)", "frozen"),
        ("pass", "print([each.requires_grad for each in policy.parameters()])", ""),
        ('4B"', '4B", quantization_config=bits()', "quantised weights"),
        ('4B"', '4B", quantization_config=None, load_in_8bit=False', ""),
        ("=300", "=300, generation_kwargs={'max_tokens': 64}", "another response limit"),
    ],
)
def test_what_a_program_does_beyond_its_configuration_is_named(tmp_path, old, new, topic):
    text = UNJUDGED.format("pass")
    job = prepared(written(tmp_path, text.replace(old, new)), gpus=8, mean_response_tokens=50)
    assert [each.startswith(topic) for each in job.not_modelled] == [True] * bool(topic)
    assert set(job.not_modelled) < set(job.evidence.doubts)
    assert ("no change takes more memory" in str(job.assumptions)) == topic.startswith(("a reward", "quant"))


@pytest.mark.parametrize(
    ("line", "rewards"),
    [
        ("rewards = [len]; rewards.append('Qwen/Qwen3-0.6B')", "rewards"),
        ("judge = AutoModelForCausalLM.from_pretrained('Qwen/Qwen3-8B')", "lambda texts: judge(texts)"),
        ("from openai import OpenAI; judge = OpenAI()", "lambda texts: judge(texts)"),
    ],
)
def test_a_reward_that_may_be_a_model_is_asked_for(tmp_path, line, rewards):
    path = written(tmp_path, UNJUDGED.format(line).replace("[len], args", f"{rewards}, args"))
    with pytest.raises(
        UserError, match=r"train.py:9: .*second model.* --set reward_model_name_or_path=VALUE$"
    ):
        open_source(path, {}, 8)
    for answer, topics in (("none", []), ("judge", ["a reward model (--reward_model_name_or_path)"])):
        sets = {"reward_model_name_or_path": answer}
        assert prepared(path, gpus=8, mean_response_tokens=50, sets=sets).not_modelled == topics


def test_the_steps_of_a_program_that_trains_in_a_loop_are_asked_for(tmp_path):
    text = UNJUDGED.format("for stage in stages():").replace("\nGRPOTrainer(", "\n    GRPOTrainer(")
    with pytest.raises(UserError, match=r"train.py:10: .*may train more than once.* --set max_steps=VALUE$"):
        open_source(path := written(tmp_path, text), {}, 8)
    assert prepared(path, gpus=8, mean_response_tokens=50, steps=900).job["steps"] == 900


@pytest.mark.parametrize(("checkpoint", "is_said"), [("True", True), ("last()", True), ("None", False)])
def test_the_steps_of_a_job_that_resumes_are_said_to_count_in_full(tmp_path, checkpoint, is_said):
    text = UNJUDGED.format("").replace("train()", f"train(resume_from_checkpoint={checkpoint})")
    job = prepared(written(tmp_path, text), gpus=8, mean_response_tokens=50)
    assert ("all steps count" in str(job.assumptions)) == is_said


def test_a_size_that_is_set_on_the_trainer_is_asked_for(tmp_path):
    text = UNJUDGED.format("").replace("GRPOTrainer(model", "trainer = GRPOTrainer(model")
    text = text.replace(".train()", "\ntrainer.max_completion_length = 32\ntrainer.train()")
    with pytest.raises(UserError, match=r"train.py:11: .* --set max_completion_length=VALUE"):
        open_source(written(tmp_path, text), {}, 8)


def test_one_question_takes_all_settings_of_an_adapter(tmp_path):
    path = written(tmp_path, PLAIN.format("policy.add_adapter(unused)"))
    with pytest.raises(
        UserError, match=r"give --set lora_r=VALUE --set lora_alpha=VALUE --set lora_target_modules=VALUE$"
    ):
        open_source(path, {"use_peft": "true"}, 8)
