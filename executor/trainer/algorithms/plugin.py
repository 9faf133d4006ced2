"""Loading and calling of user-defined advantage estimators and losses."""

from collections.abc import Callable
from typing import Any

from libra.core.errors import Function, UserError
from libra.core.signatures import plain_signature
from libra.policies.guard import described
from libra.usercode.loading import load_module, module_name


class Plugin:
    """A user-defined advantage estimator or loss, called with only the keyword arguments it declares.

    Args:
        key: The config key, `advantage` or `loss`.
        offered: The argument names that the function may declare.

    Raises:
        UserError: If the function cannot be loaded or called.
    """

    def __init__(self, key: str, name: str, offered: tuple[str, ...]) -> None:
        self._key, self._name = f"executor.trainer.grpo.{key}", Function(name)
        self._source, _, attribute = name.rpartition(":")
        function = getattr(self._guarded(load_module, self._source), attribute, None)
        if not callable(function):
            raise self.error("is not a function; name one")
        self.function: Callable[..., Any] = function
        signature = plain_signature(function)
        takes_all = any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values())
        self._wanted = [each for each in offered if takes_all or each in signature.parameters]
        try:
            signature.bind(**dict.fromkeys(self._wanted))
        except TypeError as error:
            raise self.error(
                f"cannot be called ({error}); its parameters can be {', '.join(offered)}"
            ) from None

    def __call__(self, **offered: Any) -> Any:
        return self._guarded(self.function, **{name: offered[name] for name in self._wanted})

    def error(self, what: str) -> UserError:
        """Build a `UserError` that names the function and its file."""
        return UserError((self._name, f" {what}"), key=self._key)

    def _guarded(self, function: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        try:
            return function(*arguments, **named)
        except (Exception, SystemExit) as error:
            raise self.error(
                f"raised {described(error, module_name(self._source))}; fix it, and run again"
            ) from error
