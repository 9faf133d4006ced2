"""Texts and token ids: what an environment says, in the model's own tokens, and what the model said, as text.

Guarantees that a context only grows: `first_prompt` and `next_prompt` give tokens to append, and what a model has
generated is never tokenised again. The other tokens are those of `apply_chat_template`, except that special tokens
in a message are spelt out, so that a tool's result cannot speak as the template does.
A token without a text (a vocabulary may be larger than its tokenizer) shows as U+FFFD.

transformers is loaded when a tokenizer is, not when this module is.
"""

import contextlib
import copy
import importlib
import inspect
import json
import logging
import re
import sys
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache
from itertools import compress, groupby
from pathlib import Path
from typing import Any, Final

from executor.system.importing import lasting_imports, without_torch
from executor.tasks._prompts.dialects import Dialect, dialect_of
from executor.tasks._prompts.tags import masked
from executor.tasks._prompts.tool_calls import INVALID, without_thoughts
from executor.tasks.environments.base import Message, Observation
from libra.core._parts import Key
from libra.core.errors import UserError

NO_CHAT: Final = "set chat: false"
_NO_TEXT: Final = "\ufffd"
_PROBE: Final = "a 1"
_OWN_OPTIONS: Final = ("messages", "tools", "tokenize", "add_generation_prompt")
_PLACEHOLDER: Final = "\ue000{}\ue001"
"""Stands for a message's content while the template is rendered: characters of the private use area."""
_SAID: Final = _PLACEHOLDER.format("said")
_CUT: Final = _PLACEHOLDER.format("cut")
_OWN_TAGS: Final = ("<think>", "</think>", "<tool_call>", "</tool_call>")
_CALLED_NAME: Final = re.compile(r'<tool_call>\{"name": "([\w.-]{1,64})"')
_SO_FAR: Final = ({"role": "user", "content": "?"}, {"role": "assistant", "content": _SAID})


def import_tokenizers_only() -> None:
    """Import transformers as if torch were not installed; this process can then load no model with it.

    Otherwise it imports torch for a tokenizer too, which is half of what a driver's start takes.
    """
    if "torch" in sys.modules or "transformers" in sys.modules:
        return
    logging.disable(logging.WARNING)  # it would advise to install torch
    try:
        with without_torch(), lasting_imports(), contextlib.suppress(ModuleNotFoundError):
            importlib.import_module("transformers.models.auto.tokenization_auto")
    finally:
        logging.disable(logging.NOTSET)


class ChatTokens:
    """The tokenizer of one model. Make it with `load`.

    stop_token_ids: what ends a turn. template_options: passed to the chat template, such as `enable_thinking`.
    """

    _continues = False
    """Whether a prompt ends inside its last message, instead of opening the assistant's."""

    def __init__(
        self, tokenizer: Any, stop_token_ids: Sequence[int], template_options: Mapping[str, Any] | None = None
    ) -> None:
        self._tokenizer = tokenizer
        self._options = dict(template_options or {})
        self._known = len(tokenizer)
        self.stop_token_ids = tuple(stop_token_ids)

    @classmethod
    def load(cls, model_path: str | Path, template_options: Mapping[str, Any] | None = None) -> "ChatTokens":
        """The tokenizer in a Hugging Face model folder; nothing is downloaded. Raises UserError."""
        path = Path(model_path)
        if not path.is_dir():
            raise UserError(f"model {path}: no such folder; name a folder with a model and its tokenizer")
        from transformers import AutoTokenizer  # pyright: ignore[reportMissingImports]

        try:
            tokenizer = AutoTokenizer.from_pretrained(path, local_files_only=True)
        except Exception as error:  # whatever a broken file brings about in there
            line = str(error).strip().split("\n")[0]
            raise UserError(
                f"model {path}: its tokenizer cannot be read ({type(error).__name__}: {line})"
            ) from error
        bare = cls(tokenizer, (), template_options)
        found = (*_stop_token_ids(path, tokenizer), *bare._message_end(), *bare._call_stop())
        return cls(tokenizer, tuple(dict.fromkeys(found)), template_options).checked(path)

    def _message_end(self) -> list[int]:
        """The added token with which the chat template ends an assistant's message, if there is one."""
        try:
            ending = self._render(_SO_FAR, None, prompt=False).partition(_SAID)[2]
        except UserError:
            return []
        return self.encode(self._leading_token(ending))[-1:]

    def _leading_token(self, text: str) -> str:
        """Return the added token with which a text begins, or an empty string."""
        added = (token.content for token in getattr(self._tokenizer, "added_tokens_decoder", {}).values())
        fitting = [each for each in added if each.strip() and text.lstrip().startswith(each)]
        return max(fitting, key=len, default="")

    @cached_property
    def _dialect(self) -> Dialect | None:
        return dialect_of(str(self._tokenizer.chat_template))

    def _call_stop(self) -> list[int]:
        """Return the token that ends a turn of tool calls, if the family has one for that."""
        return self.encode(self._leading_token(self._dialect.call_stop))[-1:] if self._dialect else []

    def turn_text(self, turn: Sequence[int]) -> str:
        """Return a turn's text, with its thoughts and tool calls in the formats that Libra reads."""
        if self._dialect is None:
            return self.decode(turn)
        text = self._dialect.rewrite(self.decode(turn, special=True))
        return self._special_texts.sub(lambda token: token[0] * (token[0] in _OWN_TAGS), text)

    def as_in_trl(self, turn: list[int], chat_prompt: list[int] | None) -> str | dict[str, Any]:
        """Return a turn as TRL gives it to rewards: without special tokens, or parsed by the tokenizer."""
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
        return tokenizer.decode(known, skip_special_tokens=True)

    def called_tools(self, turn: Sequence[int]) -> list[str]:
        """Return the names of a turn's calls, if the template needs them to render their results."""
        if not (self._dialect and self._dialect.after_calls):
            return []
        return _CALLED_NAME.findall(without_thoughts(self.turn_text(turn)))

    @cached_property
    def _start_token_ids(self) -> list[int]:
        """What the tokenizer puts before every text, such as Llama's beginning-of-text token."""
        if not hasattr(self._tokenizer, "num_special_tokens_to_add"):  # It is none of transformers'.
            return []
        ids = self._tokenizer(_PROBE).input_ids
        whole, bare = [int(token) for token in ids], self.encode(_PROBE)
        return whole[: next((i for i in range(len(whole)) if whole[i : i + len(bare)] == bare), 0)]

    def checked(self, path: Path) -> "ChatTokens":
        """These, if they have a vocabulary: transformers makes an empty tokenizer of a folder without one.

        Raises UserError.
        """
        if not self._known or not self.encode(_PROBE):
            raise UserError(
                f"model {path}: its tokenizer makes no tokens of {_PROBE!r}; copy the tokenizer's files of this "
                "model into it"
            )
        return self

    def with_options(self, options: Mapping[str, Any]) -> "ChatTokens":
        """Return these with variables for the chat template. Raises UserError for one that would have no effect."""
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
        return (
            ChatTokens(self._tokenizer, self.stop_token_ids, {**self._options, **options})
            if options
            else self
        )

    def reads(self, name: str) -> bool:
        """Whether the chat template has this variable."""
        return bool(re.search(rf"\b{re.escape(name)}\b", str(self._tokenizer.chat_template)))

    def names_role(self, role: str) -> bool:
        """Whether the chat template has a case for this role."""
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
        """Whether a template variable of this name would be taken for an argument of `apply_chat_template`."""
        arguments = inspect.signature(self._tokenizer.apply_chat_template).parameters
        return name in _OWN_OPTIONS or (name in arguments and name != "documents")

    @lru_cache(maxsize=16)  # noqa: B019 - as below
    def for_call(self, options_json: str, continues: bool) -> "ChatTokens":
        """Return these with the template variables of an agent's call, and perhaps continuing its last message."""
        if not ((options := json.loads(options_json)) or continues):
            return self
        variant = copy.copy(self)
        variant._options, variant._continues = self._options | options, continues
        return variant

    @property
    def template_options(self) -> Mapping[str, Any]:
        """The variables that the chat template gets."""
        return self._options

    @property
    def has_chat_template(self) -> bool:
        """Whether observations may be messages."""
        return bool(self._tokenizer.chat_template)

    def encode(self, text: str, *, plain: bool = False) -> list[int]:
        """Tokens of `text` without any that a tokenizer adds by itself. plain: special tokens are spelt out."""
        text = text.encode("utf-8", "replace").decode()  # JSON can hold half a surrogate pair.
        ids = self._tokenizer(text, add_special_tokens=False, split_special_tokens=plain).input_ids
        return [int(token) for token in ids]

    def decode(self, token_ids: Sequence[int], *, special: bool = False) -> str:
        """Text of tokens. Special tokens have none unless `special`; those that delimit a thought always do."""
        pieces: list[str] = []
        tags = self._thought_tags
        for (known, is_tag), run in groupby(
            token_ids, key=lambda token: (0 <= token < self._known, token in tags)
        ):
            ids, skip = list(run), not (special or is_tag)
            pieces.append(
                self._tokenizer.decode(ids, skip_special_tokens=skip) if known else _NO_TEXT * len(ids)
            )
        return "".join(pieces)

    def engine_text(self, token_ids: Sequence[int]) -> str:
        """Return the text in which an engine looks for stop strings. Ids beyond the vocabulary have none."""
        known = [token for token in token_ids if token < self._known]
        return self._tokenizer.decode(known, skip_special_tokens=False, clean_up_tokenization_spaces=False)

    @cached_property
    def _thought_tags(self) -> frozenset[int]:
        """`<think>` and `</think>`, where the tokenizer has them as special tokens."""
        encoded = (self.encode(tag) for tag in ("<think>", "</think>"))
        return frozenset(
            ids[0]
            for ids in encoded
            if len(ids) == 1 and not self._tokenizer.decode(ids, skip_special_tokens=True)
        )

    def without_stop(self, turn: list[int]) -> list[int]:
        """A turn's tokens without the one that ended it."""
        return turn[:-1] if turn and turn[-1] in self.stop_token_ids else turn

    def after_thoughts(self, turn: list[int]) -> list[int]:
        """A turn's tokens after its last `</think>`; none where a thought is open or its end no token boundary."""
        mark = self.encode("</think>")
        ends = [i for i, token in enumerate(turn, 1) if token == mark[-1] and turn[i - len(mark) : i] == mark]
        if ends:  # A tag inside a call's arguments ends no thought.
            whole = self.decode(turn)
            hidden = masked(whole)
            are_tags = [hidden[match.start()] == "<" for match in re.finditer("</think>", whole)]
            ends = list(compress(ends, are_tags)) if len(are_tags) == len(ends) else ends
        rest = turn[max(ends, default=0) :]
        text = self.decode(rest)
        return rest if without_thoughts(text) == text else []

    def first_prompt(self, observation: Observation) -> list[int]:
        """Tokens of a trajectory's first prompt. Raises UserError for messages where there is no template."""
        if observation.text:
            return self._first_text(observation)
        if not observation.messages:
            return self._bare(observation)
        messages = observation.messages
        tools = [dict(tool) for tool in observation.tools] or None
        if self._has_special_tokens(messages):
            return self._filled(self._render(_marks(messages), tools, prompt=True), messages)
        if any(message.extra for message in messages):
            # Some templates drop the words beside a call, which is their format and no loss.
            marked = [
                replace(each, content="") if each.extra.get("tool_calls") else each for each in messages
            ]
            self._filled(self._render(_marks(marked), tools, prompt=True), marked)
        else:
            self._check_roles(tuple(message.role for message in messages))
        return self.encode(self._render(_chat(messages), tools, prompt=True))

    def _first_text(self, observation: Observation) -> list[int]:
        """The tokenizer's first tokens come once, also if the text begins with them."""
        start = self._start_token_ids
        text = observation.text.removeprefix(self.decode(start, special=True))
        return start + self.encode(text, plain=not observation.formatted)

    def next_prompt(
        self, observation: Observation, context: Sequence[int], called: Sequence[str] = ()
    ) -> list[int]:
        """Tokens to append to `context`, which ends with what the model generated.

        With messages the assistant's message is ended first, unless the model has done so itself.
        called: the tools that it called, whose names some templates repeat with the results.
        """
        messages = observation.messages
        if not messages:
            return self._bare(observation)
        names = self._result_names(messages, called)
        ending, frame = self._continuation(tuple(message.role for message in messages), names)
        if self._has_special_tokens(messages):
            tokens = self._filled(ending + frame, messages)
        else:
            tokens = self.encode(self._after_turn(_chat(messages), names))
        if not context or context[-1] not in self.stop_token_ids:
            return tokens
        # GLM ends no message, and stops with the token that opens the next one.
        return tokens[self._num_said(ending, context[-1]) or int(tokens[:1] == [context[-1]]) :]

    def _result_names(self, messages: Sequence[Message], called: Sequence[str]) -> tuple[str, ...]:
        """Return the tool of each result that the messages begin with, if the template needs its call."""
        if not (self._dialect and self._dialect.after_calls):
            return ()
        count = next((i for i, each in enumerate(messages) if each.role != "tool"), len(messages))
        return (*called, *[INVALID] * count)[:count]

    def _after_turn(self, chat: Sequence[Mapping[str, Any]], names: tuple[str, ...]) -> str:
        """Render what follows the text of an assistant's turn. names: see `_result_names`."""
        if not (names and self._dialect):
            return self._render([*_SO_FAR, *chat], None, prompt=True).partition(_SAID)[2]
        ids = [f"call{number:05}" for number in range(len(names))]  # Mistral insists on nine characters.
        calls = [
            {"id": each, "type": "function", "function": {"name": name, "arguments": {"value": _SAID}}}
            for each, name in zip(ids, names, strict=True)
        ]
        results = [{**chat[i], "name": name, "tool_call_id": ids[i]} for i, name in enumerate(names)]
        turn = {"role": "assistant", "content": "", "tool_calls": calls}
        text = self._render([_SO_FAR[0], turn, *results, *chat[len(names) :]], None, prompt=True)
        return "".join(text.partition(_SAID)[2].partition(self._dialect.after_calls)[1:])

    def ignores_tools(self, observation: Observation) -> bool:
        """Whether the prompt offers tools that the chat template does not describe."""
        if not (observation.messages and observation.tools):
            return False
        return self.first_prompt(observation) == self.first_prompt(Observation(observation.messages))

    def _ignores_calls(self, observation: Observation) -> bool:
        """Whether the prompt has earlier tool calls that the chat template leaves out."""
        if not any(message.extra.get("tool_calls") for message in observation.messages):
            return False
        bare = tuple(Message(message.role, message.content) for message in observation.messages)
        try:
            return self.first_prompt(observation) == self.first_prompt(replace(observation, messages=bare))
        except UserError:  # It even insists on them.
            return False

    def prompt_warnings(self, observation: Observation) -> list[str]:
        """Say in what ways the model would not get this first prompt as its author probably meant it."""
        found = {
            "the model's chat template ignores tools, so the prompt describes none; use a model that knows tool "
            "calls, or set chat: false in workload.environment": self.ignores_tools(observation),
            "the model's chat template leaves out the tool_calls of earlier turns; use a model that knows tool "
            "calls": self._ignores_calls(observation),
            "a message holds the text of a special token, which is spelt out; if the prompts are already in the "
            "model's format, set chat: false in workload.environment": self._has_special_tokens(
                observation.messages
            ),
        }
        return [text for text, applies in found.items() if applies]

    @lru_cache(maxsize=16)  # noqa: B019 - as below
    def _num_said(self, ending: str, stop_token: int) -> int:
        """Tokens of a message's ending that the model's stop token stands for.

        One that the template never writes, such as Qwen's `<|endoftext|>`, ends the turn but not the message.
        """
        text = self.decode([stop_token], special=True)
        if (
            ending
            and stop_token in self._message_end()
            and ending.strip() == self._leading_token(ending) != text
        ):
            return len(
                self.encode(ending)
            )  # The template writes this stop token only in a chat's last message.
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
        """Raise UserError if the template leaves out a message."""
        messages = [Message(role, "") for role in roles]
        self._filled(self._render(_marks(messages), None, prompt=True), messages)

    @lru_cache(maxsize=16)  # noqa: B019 - one of these lives as long as the run
    def allowed_token_ids(self, characters: str) -> tuple[int, ...]:
        """Tokens made of these characters alone, and those that end a turn. Raises UserError if there is none."""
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

    def _bare(self, observation: Observation) -> list[int]:
        if not observation.token_ids:
            return self.encode(observation.text, plain=not observation.formatted)
        try:
            return array("I", list(observation.token_ids)).tolist()
        except (TypeError, OverflowError) as error:
            raise UserError(f"an observation's token_ids must be integers from 0 ({error})") from error

    def _render(self, messages: Sequence[Mapping[str, Any]], tools: Any, *, prompt: bool) -> str:
        if not self.has_chat_template:
            raise UserError(
                "the model's tokenizer has no chat template",
                fix=("set chat: false in ", Key("workload.environment"), ", or use a model that has one"),
            )
        if prompt and self._continues:
            *before, last = messages
            text = self._render(
                [*before, {**last, "content": f"{last['content']}{_CUT} "}], tools, prompt=False
            )
            if _CUT not in text:
                raise UserError("the model's chat template leaves out the message that is to be continued")
            text, _, rest = text.rpartition(_CUT)
            return text if rest.startswith(" ") else text.rstrip()  # The template trims its messages.
        try:
            return str(
                self._tokenizer.apply_chat_template(
                    list(messages), tools=tools, tokenize=False, add_generation_prompt=prompt, **self._options
                )
            )
        except Exception as error:  # A template is a program, and may raise anything.
            line = str(error).strip().partition("\n")[0]
            raise UserError(
                f"the model's chat template refuses the messages ({type(error).__name__}: {line})"
            ) from error

    @lru_cache(maxsize=16)  # noqa: B019 - as above
    def _continuation(self, roles: tuple[str, ...], names: tuple[str, ...]) -> tuple[str, str]:
        """What ends an assistant's message, and the frame of the messages after it with the next generation prompt.

        Templates only render whole chats, so both are the difference of two renderings.
        """
        messages = [Message(role, "") for role in roles]
        before = self._render(_SO_FAR, None, prompt=False)
        ending, frame = before.partition(_SAID)[2], self._after_turn(_marks(messages), names)
        if not frame.startswith(ending) and (token := self._leading_token(frame)):
            ending = frame[: frame.index(token)] + token  # A call or a chat's last message ends otherwise.
        if _SAID not in before or not frame.startswith(ending):
            raise UserError("the model's chat template cannot continue after a tool", fix=NO_CHAT)
        self._filled(frame, messages)  # Refuses a template that leaves one out.
        return ending, frame.removeprefix(ending)

    def _filled(self, frame: str, messages: Sequence[Message]) -> list[int]:
        """The rendered frame with each message's content as plain text in the place of its mark."""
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


def _marks(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """The chat with a mark for each content. A message that only calls tools stays empty, as templates expect."""
    return [
        message if _only_calls(original) else message | {"content": _PLACEHOLDER.format(i)}
        for i, (original, message) in enumerate(zip(messages, _chat(messages), strict=True))
    ]


def _only_calls(message: Message) -> bool:
    return not message.content and bool(message.extra.get("tool_calls"))


def _stop_token_ids(path: Path, tokenizer: Any) -> tuple[int, ...]:
    """The tokenizer's end of turn and those of the model's generation settings."""
    found: list[int] = [] if tokenizer.eos_token_id is None else [int(tokenizer.eos_token_id)]
    return tuple(dict.fromkeys([*found, *declared_end_tokens(path)]))


def declared_end_tokens(path: Path) -> list[int]:
    """Return the end tokens of `generation_config.json`, or else of `config.json` and a wrapper's `text_config`."""
    file = path / "generation_config.json"
    file = file if file.is_file() else path / "config.json"
    try:
        settings = json.loads(file.read_bytes()) if file.is_file() else {}
        given = [part.get("eos_token_id") for part in (settings, settings.get("text_config") or {})]
    except (ValueError, AttributeError) as error:
        raise UserError(f"model {path}: {file.name} is not a JSON object ({error})") from error
    found = (token for each in given for token in (each if isinstance(each, list) else [each]))
    return [token for token in dict.fromkeys(found) if token is not None]
