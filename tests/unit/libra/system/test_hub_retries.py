"""A request that the Hub refuses for the moment is repeated, and any other is not."""

import time
from unittest import mock

import pytest

from executor.api.train import push
from libra.system.hub_retries import retried


def refusal(status, **headers):
    error = OSError(f"HTTP {status}")
    error.response = mock.Mock(status_code=status, headers=headers)
    return error


@pytest.fixture
def sleep(monkeypatch):
    monkeypatch.setattr("libra.system.hub_retries.time", clock := mock.Mock(time))
    return clock.sleep


def test_the_pause_grows_or_is_what_the_hub_asks_for(sleep):
    wrapped = OSError("not in the cache")
    wrapped.__cause__ = refusal(502)
    errors = [
        refusal(503),
        wrapped,
        refusal(429, **{"Retry-After": "40"}),
        refusal(429, **{"Retry-After": "9999"}),
    ]
    assert retried(mock.Mock(side_effect=[*errors, "file"])) == "file"
    assert [call.args[0] for call in sleep.call_args_list] == [1, 2, 40, 300]


@pytest.mark.parametrize(
    ("header", "pause_s"),
    [
        ('"api";r=0;t=200', 200),
        ('"resolvers"; r=0; t=55', 55),
        ('"api";r=7;t=290, "resolvers";r=0;t=30', 30),
        ('"api";r=400;t=200', 1),
        ('"api";r=0;t=0', 1),
    ],
)
def test_a_spent_window_is_awaited(sleep, header, pause_s):
    assert retried(mock.Mock(side_effect=[refusal(429, RateLimit=header), "file"])) == "file"
    sleep.assert_called_once_with(pause_s)


@pytest.mark.parametrize(
    ("error", "num_calls"), [(refusal(404), 1), (ConnectionError(), 1), (refusal(503), 7)]
)
def test_a_lasting_error_propagates(sleep, error, num_calls):
    request = mock.Mock(side_effect=error)
    with pytest.raises(type(error)):
        retried(request)
    assert request.call_count == num_calls


def test_a_push_is_repeated(sleep, tmp_path, monkeypatch):
    api = mock.Mock()
    api.create_repo.side_effect = [refusal(429), mock.Mock(repo_id="me/mine")]
    api.upload_folder.side_effect = [refusal(500), None]
    monkeypatch.setattr("huggingface_hub.HfApi", lambda token: api)
    assert push(tmp_path, "mine", {}).endswith("is uploaded to me/mine")
