"""Tokenization of environment observations, and decoding of model output.

The context is append-only: `first_prompt` and `next_prompt` return tokens to append, and generated text is
never retokenized. All other tokens match `apply_chat_template`, except that special tokens inside a message
are encoded as plain text, so that a tool result cannot imitate the template's markup.

Ids that the tokenizer lacks (the model's vocabulary may be larger) decode to U+FFFD. `transformers` is
imported only when a tokenizer is loaded.
"""

import contextlib
import copy
import importlib
import json
import logging
import re
import sys
from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache
from itertools import compress, groupby
from pathlib import Path
from typing import Any, Final
from unittest import mock

from executor.system.importing import lasting_imports, without_module
from executor.tasks.environments.base import Message, Observation
from executor.tasks.prompts.dialects import Dialect, dialect_of
from executor.tasks.prompts.read_back import ReadBack, read_back, split_at_stop
from executor.tasks.prompts.response_parser import ResponseRewriter
from executor.tasks.prompts.samples import ANSWER, THOUGHT, TOOL, Samples, render_samples
from executor.tasks.prompts.tool_calls import INVALID
from executor.tasks.prompts.written_calls import masked, without_thoughts
from libra.core.errors import Key, UserError
from libra.core.signatures import plain_signature

NO_CHAT: Final = "set chat: false"
_OR_DIALOGUE: Final = "(for some tasks, under dialogue)"
_REPLACEMENT_CHARACTER: Final = "\ufffd"
_PROBE: Final = "a 1"
_OWN_OPTIONS: Final = ("messages", "tools", "tokenize", "add_generation_prompt")
_PLACEHOLDER: Final = "\ue000{}\ue001"
"""A placeholder for message content during template rendering, made of Unicode private-use characters."""
_RESPONSE_MARK: Final = _PLACEHOLDER.format("said")
_CONTINUE_MARK: Final = _PLACEHOLDER.format("cut")
_OWN_TAGS: Final = ("<think>", "</think>", "<tool_call>", "</tool_call>")
_CALLED_NAME: Final = re.compile(r'<tool_call>\s*(?:\{\s*"name":\s*"|<function=)([\w.-]{1,64})[">]')
_DUMMY_CHAT: Final = ({"role": "user", "content": "?"}, {"role": "assistant", "content": _RESPONSE_MARK})


class _SameNames(dict[str, list[str]]):
    """Replaces `packages_distributions()`, with which importing transformers 5.19 visits every installed file."""

    def __missing__(self, package: str) -> list[str]:
        return [package]


def import_tokenizers_only() -> None:
    """Import `transformers` without torch, which would take half of the driver's startup time.

    This process can then load tokenizers, but no `transformers` models.
    """
    if "torch" in sys.modules or "transformers" in sys.modules:
        return
    logging.disable(logging.WARNING)  # Silence the advice to install torch.
    no_scan = mock.patch("importlib.metadata.packages_distributions", _SameNames)
    try:
        with without_module("torch"), no_scan, lasting_imports(), contextlib.suppress(ModuleNotFoundError):
            importlib.import_module("transformers.models.auto.tokenization_auto")
    finally:
        logging.disable(logging.NOTSET)


class ChatTokens:
    """A wrapper around a model's tokenizer and chat template, created with `load`.

    Attributes:
        stop_token_ids: The tokens that end a turn.
        template_options: Variables for the chat template, such as `enable_thinking`.
    """

    _continues = False
    """Whether a prompt ends inside its last message, instead of opening a new assistant message."""

    def __init__(
        self, tokenizer: Any, stop_token_ids: Sequence[int], template_options: Mapping[str, Any] | None = None
    ) -> None:
        self._tokenizer = tokenizer
        self.template_options = dict(template_options or {})
        self._known = len(tokenizer)
        self.stop_token_ids = tuple(stop_token_ids)

    @classmethod
    def load(cls, model_path: str | Path) -> "ChatTokens":
        """Load the tokenizer from a local Hugging Face model folder, or raise `UserError`.

        Nothing is downloaded.
        """
        path = Path(model_path)
        if not path.is_dir():
            raise UserError(f"model {path}: no such folder; name a folder with a model and its tokenizer")
        from transformers import AutoTokenizer  # pyright: ignore[reportMissingImports]

        # Without torch it may be missing, and every chat template would then seem to refuse its messages.
        importlib.import_module("jinja2")
        try:
            tokenizer = AutoTokenizer.from_pretrained(path, local_files_only=True)
        except Exception as error:  # A corrupt file can raise any exception.
            line = str(error).strip().split("\n")[0]
            raise UserError(
                f"model {path}: its tokenizer cannot be read ({type(error).__name__}: {line})"
            ) from error
        bare = cls(tokenizer, ())
        eos = [] if tokenizer.eos_token_id is None else [int(tokenizer.eos_token_id)]
        found = (*eos, *declared_end_tokens(path), *bare._message_end(), *bare._call_stop())
        # `transformers` creates an empty tokenizer from a folder without tokenizer files.
        if not bare._known or not bare.encode(_PROBE):
            raise UserError(
                f"model {path}: its tokenizer makes no tokens of {_PROBE!r}; copy the tokenizer's files of this "
                "model into it"
            )
        bare.stop_token_ids = tuple(dict.fromkeys(found))
        return bare._with_best_dialect()

    @cached_property
    def _samples(self) -> Samples:
        return render_samples(self._render, str(self._tokenizer.chat_template))

    @cached_property
    def read_back(self) -> ReadBack:
        """What Libra gets wrong when it parses a thought, a call, a result and an answer from the chat template."""
        return read_back(self, self._samples)

    def _with_best_dialect(self) -> "ChatTokens":
        """Return the first variant of this wrapper that reads the template's sample turns best."""
        best = self
        for dialect in self._other_dialects() if any(self.read_back.rank) else ():
            other = ChatTokens(self._tokenizer, self.stop_token_ids, self.template_options)
            other._samples, other._dialect = self._samples, dialect
            # A result cannot repeat the name of a call that is not read.
            if other.read_back.rank < best.read_back.rank and not (
                dialect.after_calls and other.read_back.call
            ):
                best = other
        return best

    def _other_dialects(self) -> Iterator[Dialect]:
        """Yield Libra's own dialect and the response parser's, each with and without calls before tool results.

        Libra's own comes first, because it also reads tags inside arguments.
        """
        samples, own = self._samples, self._dialect or Dialect("", str)
        rewriter = samples.answer and ResponseRewriter.of(self._tokenizer, samples.answer.prompt)
        stop = split_at_stop(self, samples.calls[0])[1][:1] if samples.calls else []
        for rewrite in filter(None, (own.rewrite, rewriter)):
            for after_calls in dict.fromkeys((own.after_calls, self.decode(stop, special=True))):
                yield replace(own, rewrite=rewrite, after_calls=after_calls)

    def _message_end(self) -> list[int]:
        """Return the marker token, such as `<|im_end|>`, that ends an assistant message, or an empty list."""
        try:
            ending = self._render(_DUMMY_CHAT, None, prompt=False).partition(_RESPONSE_MARK)[2]
        except UserError:
            return []
        token = self._leading_token(ending)
        sample = self._samples.answer if token else None
        if sample and token in sample.text.partition(THOUGHT)[2].rpartition(ANSWER)[0]:
            # Inkling also ends a thought with this token, and ends the turn with the next one.
            token = self._leading_token(ending.partition(token)[2])
        return self.encode(token)[-1:]

    def _leading_token(self, text: str) -> str:
        """Return the tokenizer's added token, such as `<|im_end|>`, that `text` starts with, or ""."""
        added = (token.content for token in getattr(self._tokenizer, "added_tokens_decoder", {}).values())
        fitting = [each for each in added if each.strip() and text.lstrip().startswith(each)]
        return max(fitting, key=len, default="")

    @cached_property
    def _dialect(self) -> Dialect | None:
        return dialect_of(str(self._tokenizer.chat_template))

    def _call_stop(self) -> list[int]:
        """Return the stop token that some model families emit only after tool calls, or an empty list."""
        return self.encode(self._leading_token(self._dialect.call_stop))[-1:] if self._dialect else []

    def turn_text(self, turn: Sequence[int]) -> str:
        """Decode a turn, normalizing its reasoning and tool calls to `<think>` and `<tool_call>` tags."""
        if self._dialect is None:
            return self.decode(turn)
        text = self._dialect.rewrite(self.decode(turn, special=True))
        return self._special_texts.sub(lambda token: token[0] * (token[0] in _OWN_TAGS), text)

    def as_in_trl(self, turn: list[int], chat_prompt: list[int] | None) -> str | dict[str, Any]:
        """Decode a turn in the form that TRL passes to reward functions.

        The result is a message dict if `chat_prompt` (the prompt's tokens) is given and the tokenizer can
        parse the response. Otherwise it is text without special tokens. Unlike in TRL, a thought in that text
        always has `<think>` tags, since the model's own markers may be special tokens.
        """
        tokenizer, known = self._tokenizer, [token for token in turn if token < self._known]
        has_template = getattr(tokenizer, "response_template", None) is not None
        if chat_prompt is not None and (has_template or getattr(tokenizer, "response_schema", None)):
            with contextlib.suppress(ValueError, TypeError):
                if message := tokenizer.parse_response(
                    known, **({"prefix": chat_prompt} if has_template else {})
                ):
                    return message | {
                        "content": (message.get("content") or "").removesuffix(tokenizer.eos_token)
                    }
        text = self.turn_text(self.without_stop(known))
        return tokenizer.decode(known, skip_special_tokens=True) if without_thoughts(text) == text else text

    def called_tools(self, turn: Sequence[int]) -> list[str]:
        """Return the names of the tools called in a turn.

        The list is empty unless the chat template needs these names to render tool results.
        """
        if not (self._dialect and self._dialect.after_calls):
            return []
        return _CALLED_NAME.findall(without_thoughts(self.turn_text(turn)))

    @cached_property
    def _start_token_ids(self) -> list[int]:
        """The tokens that the tokenizer prepends to every text, such as Llama's BOS token."""
        if not hasattr(self._tokenizer, "num_special_tokens_to_add"):  # Not a `transformers` tokenizer.
            return []
        ids = self._tokenizer(_PROBE).input_ids
        whole, bare = [int(token) for token in ids], self.encode(_PROBE)
        return whole[: next((i for i in range(len(whole)) if whole[i : i + len(bare)] == bare), 0)]

    def with_options(self, options: Mapping[str, Any]) -> "ChatTokens":
        """Return a tokenizer wrapper with additional chat template variables.

        Raises:
            UserError: If a variable would have no effect.
        """
        for name, value in options.items():
            key = f"executor.chat_template_kwargs.{name}"
            if name in _OWN_OPTIONS:
                raise UserError("is set by the environment; remove it", key=key)
            if not self.reads(name):
                raise UserError(
                    "the model's chat template has no such variable; correct or remove it", key=key
                )
            if name == "enable_thinking" and not isinstance(value, bool):
                raise UserError(f"got {value!r}; write true or false, without quotes", key=key)
        if not options:
            return self
        variant = ChatTokens(self._tokenizer, self.stop_token_ids, {**self.template_options, **options})
        return variant._with_best_dialect()

    def reads(self, name: str) -> bool:
        """Return whether the chat template mentions the variable `name`."""
        return bool(re.search(rf"\b{re.escape(name)}\b", str(self._tokenizer.chat_template)))

    def names_role(self, role: str) -> bool:
        """Return whether the chat template handles `role` explicitly."""
        return bool(re.search(rf"""["']{role}["']""", str(self._tokenizer.chat_template)))

    @cached_property
    def takes_late_system(self) -> bool:
        """Whether the chat template renders a system message that is not the first message."""
        try:
            self._check_roles(("system", "user", "assistant", "system", "user"))
        except UserError:
            return False
        return True

    def is_reserved(self, name: str) -> bool:
        """Return whether a template variable name collides with an argument of `apply_chat_template`."""
        arguments = plain_signature(self._tokenizer.apply_chat_template).parameters
        return name in _OWN_OPTIONS or (name in arguments and name != "documents")

    @lru_cache(maxsize=16)  # noqa: B019 - as below
    def for_call(self, options_json: str, continues: bool) -> "ChatTokens":
        """Return a `ChatTokens` that applies the chat template options of one API request.

        Args:
            continues: Whether the model continues the last message instead of starting a new one.
        """
        if not ((options := json.loads(options_json)) or continues):
            return self
        variant = copy.copy(self)
        variant.template_options, variant._continues = self.template_options | options, continues
        return variant

    def encode(self, text: str, *, plain: bool = False) -> list[int]:
        """Tokenize `text` without adding special tokens such as BOS.

        Args:
            plain: Encode special tokens within `text` as ordinary text.
        """
        text = text.encode("utf-8", "replace").decode()  # Text from JSON may contain lone surrogates.
        ids = self._tokenizer(text, add_special_tokens=False, split_special_tokens=plain).input_ids
        return [int(token) for token in ids]

    def decode(self, token_ids: Sequence[int], *, special: bool = False) -> str:
        """Decode tokens, omitting special tokens other than the `<think>` tags unless `special` is set."""
        pieces: list[str] = []
        tags = self._thought_tags
        for (known, is_tag), run in groupby(
            token_ids, key=lambda token: (0 <= token < self._known, token in tags)
        ):
            ids, skip = list(run), not (special or is_tag)
            pieces.append(
                self._tokenizer.decode(ids, skip_special_tokens=skip)
                if known
                else _REPLACEMENT_CHARACTER * len(ids)
            )
        return "".join(pieces)

    def engine_text(self, token_ids: Sequence[int]) -> str:
        """Decode tokens as the inference engine does to match stop strings, skipping out-of-vocabulary ids."""
        known = [token for token in token_ids if token < self._known]
        return self._tokenizer.decode(known, skip_special_tokens=False, clean_up_tokenization_spaces=False)

    @cached_property
    def _thought_tags(self) -> frozenset[int]:
        """The ids of `<think>` and `</think>`, if they are special tokens."""
        encoded = (self.encode(tag) for tag in ("<think>", "</think>"))
        return frozenset(
            ids[0]
            for ids in encoded
            if len(ids) == 1 and not self._tokenizer.decode(ids, skip_special_tokens=True)
        )

    def without_stop(self, turn: list[int]) -> list[int]:
        """Return a turn's tokens without the trailing stop token."""
        return turn[:-1] if turn and turn[-1] in self.stop_token_ids else turn

    def after_thoughts(self, turn: list[int]) -> list[int]:
        """Return the tokens that follow a turn's reasoning, which ends at its last `</think>`.

        The result is empty if a `<think>` block is unclosed or does not end on a token boundary.
        """
        mark = self.encode("</think>")
        ends = [i for i, token in enumerate(turn, 1) if token == mark[-1] and turn[i - len(mark) : i] == mark]
        if ends:  # A `</think>` inside a tool call's arguments does not end the reasoning.
            whole = self.decode(turn)
            hidden = masked(whole)
            are_tags = [hidden[match.start()] == "<" for match in re.finditer("</think>", whole)]
            ends = list(compress(ends, are_tags)) if len(are_tags) == len(ends) else ends
        rest = turn[max(ends, default=0) :]
        text = self.decode(rest)
        return rest if without_thoughts(text) == text else []

    def first_prompt(self, observation: Observation) -> list[int]:
        """Tokenize a trajectory's first prompt.

        Raises:
            UserError: If the prompt has messages, and the chat template is missing or cannot render them.
        """
        if observation.text:
            return self._first_text(observation)
        if not observation.messages:
            return self._encode_non_chat(observation)
        messages = observation.messages
        tools = [dict(tool) for tool in observation.tools] or None
        if self._has_special_tokens(messages):
            return self._fill_placeholders(
                self._render(_with_placeholders(messages), tools, prompt=True), messages
            )
        if any(message.extra for message in messages):
            # Some templates drop the text beside a tool call by design, so that is not an error.
            marked = [
                replace(each, content="") if each.extra.get("tool_calls") else each for each in messages
            ]
            self._fill_placeholders(self._render(_with_placeholders(marked), tools, prompt=True), marked)
        else:
            self._check_roles(tuple(message.role for message in messages))
        return self.encode(self._render(_chat(messages), tools, prompt=True))

    def _first_text(self, observation: Observation) -> list[int]:
        """Tokenize a plain-text first prompt, prepending start tokens such as BOS unless already there."""
        start = self._start_token_ids
        text = observation.text.removeprefix(self.decode(start, special=True))
        return start + self.encode(text, plain=not observation.formatted)

    def next_prompt(
        self, observation: Observation, context: Sequence[int], called: Sequence[str] = ()
    ) -> list[int]:
        """Return the tokens of an observation, to be appended to `context` after the model's turn.

        For a chat, the result begins with the end-of-message marker of the model's turn, unless the model
        generated that marker itself.

        Args:
            called: The tools called in the turn, whose names some templates repeat with the results.
        """
        messages = observation.messages
        if not messages:
            return self._encode_non_chat(observation)
        names = self._result_names(messages, called)
        ending, frame = self._continuation(tuple(message.role for message in messages), names)
        if self._has_special_tokens(messages):
            tokens = self._fill_placeholders(ending + frame, messages)
        else:
            tokens = self.encode(self._after_turn(_chat(messages), names))
        if not context or context[-1] not in self.stop_token_ids:
            return tokens
        # GLM has no end-of-message token, and stops on the token that opens the next message.
        return tokens[
            self._num_ending_tokens_covered(ending, context[-1]) or int(tokens[:1] == [context[-1]]) :
        ]

    def _result_names(self, messages: Sequence[Message], called: Sequence[str]) -> tuple[str, ...]:
        """Return the tool name for each tool result at the start of `messages`.

        The tuple is empty unless the chat template needs these names to render tool results.
        """
        if not (self._dialect and self._dialect.after_calls):
            return ()
        count = next((i for i, each in enumerate(messages) if each.role != "tool"), len(messages))
        return (*called, *[INVALID] * count)[:count]

    def _after_turn(self, chat: Sequence[Mapping[str, Any]], names: tuple[str, ...]) -> str:
        """Render the text that ends an assistant turn, followed by the messages in `chat`.

        Args:
            names: The tool name for each leading tool result in `chat`, if the template needs the names.
        """
        if not (names and self._dialect):
            return self._render([*_DUMMY_CHAT, *chat], None, prompt=True).partition(_RESPONSE_MARK)[2]
        ids = [f"call{number:05}" for number in range(len(names))]  # Mistral requires nine-character ids.
        calls = [
            {
                "id": each,
                "type": "function",
                "function": {"name": name, "arguments": {"value": _RESPONSE_MARK}},
            }
            for each, name in zip(ids, names, strict=True)
        ]
        results = [{**chat[i], "name": name, "tool_call_id": ids[i]} for i, name in enumerate(names)]
        turn = {"role": "assistant", "content": "", "tool_calls": calls}
        # Hermes has a second template for chats that offer tools.
        tools = [TOOL.schema] if isinstance(self._tokenizer.chat_template, dict) else None
        text = self._render([_DUMMY_CHAT[0], turn, *results, *chat[len(names) :]], tools, prompt=True)
        return "".join(text.partition(_RESPONSE_MARK)[2].partition(self._dialect.after_calls)[1:])

    def ignores_tools(self, observation: Observation) -> bool:
        """Return whether the observation offers tools that the chat template omits from the prompt."""
        if not (observation.messages and observation.tools):
            return False
        return self.first_prompt(observation) == self.first_prompt(Observation(observation.messages))

    def _ignores_calls(self, observation: Observation) -> bool:
        """Return whether the chat template omits the observation's earlier tool calls."""
        if not any(message.extra.get("tool_calls") for message in observation.messages):
            return False
        bare = tuple(Message(message.role, message.content) for message in observation.messages)
        try:
            return self.first_prompt(observation) == self.first_prompt(replace(observation, messages=bare))
        except UserError:  # The template requires the calls, so it does not ignore them.
            return False

    def prompt_problem(self, observation: Observation) -> str:
        """Return why the chat template cannot show the prompt's tools or earlier tool calls, or "" if it can."""
        if self.ignores_tools(observation):
            return (
                "the model's chat template ignores tools, so the prompt describes none; use a model that knows tool "
                f"calls, or set chat: false in workload.environment {_OR_DIALOGUE}"
            )
        if self._ignores_calls(observation):
            return (
                "the model's chat template leaves out the tool_calls of earlier turns; use a model that knows tool "
                "calls"
            )
        return ""

    def prompt_warnings(self, observation: Observation) -> list[str]:
        """Return warnings about ways in which a first prompt may not reach the model as intended."""
        if not self._has_special_tokens(observation.messages):
            return []
        return [
            "a message holds the text of a special token, which is spelt out; if the prompts are already in the "
            f"model's format, set chat: false in workload.environment {_OR_DIALOGUE}"
        ]

    @lru_cache(maxsize=16)  # noqa: B019 - as below
    def _num_ending_tokens_covered(self, ending: str, stop_token: int) -> int:
        """Return how many tokens of `ending` to omit because the model already generated `stop_token`.

        `ending` is the chat template's end-of-message text. A stop token that the template never emits, such
        as Qwen's `<|endoftext|>`, replaces none of that text, because it ends the turn but not the message.
        """
        text = self.decode([stop_token], special=True)
        if (
            ending
            and stop_token in self._message_end()
            and ending.strip() == self._leading_token(ending) != text
        ):
            # The template emits this stop token only in a chat's last message.
            return len(self.encode(ending))
        is_of_template = bool(text) and text in str(self._tokenizer.chat_template)
        for count, token in enumerate(self.encode(ending), 1):
            if token == stop_token or (is_of_template and token in self.stop_token_ids):
                return count
        return 0

    def _has_special_tokens(self, messages: Sequence[Message]) -> bool:
        return any(self._special_texts.search(message.content) for message in messages)

    @cached_property
    def _special_texts(self) -> re.Pattern[str]:
        tokenizer = self._tokenizer
        added = getattr(tokenizer, "added_tokens_decoder", {}).values()
        texts = {token.content for token in added if token.special}
        texts |= {tokenizer.decode([token]) for token in tokenizer.all_special_ids}
        return re.compile("|".join(re.escape(text) for text in texts if text) or "(?!)")

    @lru_cache(maxsize=16)  # noqa: B019 - as below
    def _check_roles(self, roles: tuple[str, ...]) -> None:
        """Raise `UserError` if the chat template drops a message from a chat with these roles."""
        messages = [Message(role, "") for role in roles]
        self._fill_placeholders(self._render(_with_placeholders(messages), None, prompt=True), messages)

    @lru_cache(maxsize=16)  # noqa: B019 - an instance lasts for the whole run
    def allowed_token_ids(self, characters: str) -> tuple[int, ...]:
        """Return the stop tokens and all tokens that consist only of `characters`.

        Raises:
            UserError: If no token consists only of `characters`.
        """
        wanted = set(characters)
        special = set(self._tokenizer.all_special_ids)
        found = [
            token
            for token in range(self._known)
            if token not in special and (text := self._tokenizer.decode([token])) and set(text) <= wanted
        ]
        if not found:
            raise UserError(
                f"allowed_characters {characters!r}: no token of the model is made of these alone"
            )
        return tuple(sorted({*found, *self.stop_token_ids}))

    def _encode_non_chat(self, observation: Observation) -> list[int]:
        if not observation.token_ids:
            return self.encode(observation.text, plain=not observation.formatted)
        try:
            return array("I", list(observation.token_ids)).tolist()
        except (TypeError, OverflowError) as error:
            raise UserError(f"an observation's token_ids must be integers from 0 ({error})") from error

    def _render(self, messages: Sequence[Mapping[str, Any]], tools: Any, *, prompt: bool) -> str:
        if not self._tokenizer.chat_template:
            raise UserError(
                "the model's tokenizer has no chat template",
                fix=(
                    "set chat: false in ",
                    Key("workload.environment"),
                    f" {_OR_DIALOGUE}, or use a model that has one",
                ),
            )
        if prompt and self._continues:
            *before, last = messages
            text = self._render(
                [*before, {**last, "content": f"{last['content']}{_CONTINUE_MARK} "}], tools, prompt=False
            )
            if _CONTINUE_MARK not in text:
                raise UserError("the model's chat template leaves out the message that is to be continued")
            text, _, rest = text.rpartition(_CONTINUE_MARK)
            return text if rest.startswith(" ") else text.rstrip()  # The template may strip whitespace.
        try:
            return str(
                self._tokenizer.apply_chat_template(
                    list(messages),
                    tools=tools,
                    tokenize=False,
                    add_generation_prompt=prompt,
                    **self.template_options,
                )
            )
        except Exception as error:  # Templates are programs and can raise anything.
            line = str(error).strip().partition("\n")[0]
            raise UserError(
                f"the model's chat template refuses the messages ({type(error).__name__}: {line})"
            ) from error

    @lru_cache(maxsize=16)  # noqa: B019 - as above
    def _continuation(self, roles: tuple[str, ...], names: tuple[str, ...]) -> tuple[str, str]:
        """Return the template's end-of-message text, and its text for next messages with these `roles`.

        The second text has placeholders for the contents and ends with the generation prompt. Templates only
        render whole chats, so both texts come from comparing two renderings.
        """
        messages = [Message(role, "") for role in roles]
        before = self._render(_DUMMY_CHAT, None, prompt=False)
        ending = before.partition(_RESPONSE_MARK)[2]
        frame = self._after_turn(_with_placeholders(messages), names)
        if not frame.startswith(ending) and (token := self._leading_token(frame)):
            # Tool calls and a chat's last message have a different ending.
            ending = frame[: frame.index(token)] + token
        if _RESPONSE_MARK not in before or not frame.startswith(ending):
            raise UserError("the model's chat template cannot continue after a tool", fix=NO_CHAT)
        self._fill_placeholders(frame, messages)  # Raises if the template drops a message.
        return ending, frame.removeprefix(ending)

    def _fill_placeholders(self, frame: str, messages: Sequence[Message]) -> list[int]:
        """Tokenize a rendered template, replacing each placeholder with its message's content as plain text."""
        tokens: list[int] = []
        for i, message in enumerate(messages):
            if _only_calls(message):
                continue
            before, mark, frame = frame.partition(_PLACEHOLDER.format(i))
            if not mark:
                raise UserError(
                    f"the model's chat template leaves out a message of {message.role}", fix=NO_CHAT
                )
            tokens += self.encode(before) + self.encode(message.content, plain=True)
        return tokens + self.encode(frame)


def _chat(messages: Sequence[Message]) -> list[dict[str, Any]]:
    return [{"role": message.role, "content": message.content, **message.extra} for message in messages]


def _with_placeholders(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """Return the messages as dicts, with each content replaced by a placeholder.

    A message with only tool calls stays empty, as templates expect.
    """
    return [
        message if _only_calls(original) else message | {"content": _PLACEHOLDER.format(i)}
        for i, (original, message) in enumerate(zip(messages, _chat(messages), strict=True))
    ]


def _only_calls(message: Message) -> bool:
    return not message.content and bool(message.extra.get("tool_calls"))


def declared_end_tokens(path: Path) -> list[int]:
    """Return the EOS token ids in `generation_config.json`, or else in `config.json` and its `text_config`."""
    file = path / "generation_config.json"
    file = file if file.is_file() else path / "config.json"
    try:
        settings = json.loads(file.read_bytes()) if file.is_file() else {}
        given = [part.get("eos_token_id") for part in (settings, settings.get("text_config") or {})]
    except (ValueError, AttributeError) as error:
        raise UserError(f"model {path}: {file.name} is not a JSON object ({error})") from error
    found = (token for each in given for token in (each if isinstance(each, list) else [each]))
    return [token for token in dict.fromkeys(found) if token is not None]
