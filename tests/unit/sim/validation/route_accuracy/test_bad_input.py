"""What cannot be measured is refused in one line, with exit status 2 and nothing written."""

import re

import pytest

from sim.cli.main import main

HEAD = "trajectory_id,turn,prompt_tokens,output_tokens,tool_name\n"
FILES = {
    "empty": "",
    "columns": "a,b\n1,2\n",
    "no_rows": HEAD,
    "one": HEAD + "x_0,0,10,5,sh\nx_0,1,20,5,sh\n",
    "no_siblings": HEAD + "".join(f"{name}_0,{turn},{10 + 9 * turn},5,sh\n" for name in "xyz" for turn in (0, 1)),
    "one_turn": HEAD + "x_0,0,10,5,sh\nx_1,0,10,5,sh\n",
    "fine": HEAD + "".join(f"x_{i},{turn},{10 + 9 * turn},5,sh\n" for i in (0, 1) for turn in (0, 1)),
}  # fmt: skip


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "give one TRACE"),
        (["FILES/absent.csv"], "no such file"),
        (["FILES/empty.csv"], "no header"),
        (["FILES/columns.csv"], "neither a turn table"),
        (["FILES/no_rows.csv"], "no rows"),
        (["FILES/one.csv"], "no two trajectories of a prompt.*--prompt-from"),
        (["FILES/no_siblings.csv", "--prompt-from", "^(.)"], "no two trajectories of a prompt"),
        (["FILES/one_turn.csv"], "no tool return"),
        (["FILES/fine.csv", "--prompt-from", "("], "no regular expression"),
        (["FILES/fine.csv", "--prompt-from", "x"], "needs a group"),
        (["FILES/fine.csv", "--prompt-from", "(q)"], "does not match trajectory"),
        (["FILES/fine.csv", "--edges", "5,4"], "--edges 5,4: write rising numbers"),
        (["FILES/fine.csv", "--edges", "a"], "--edges a: write numbers"),
        (["FILES/fine.csv", "--payload-limits", "5"], "write 2 numbers"),
        (["FILES/fine.csv", "--samples", "4"], "--samples: has no effect here"),
        (["FILES/fine.csv", "--coupling", "0.5"], "--coupling: has no effect here"),
        (["--preset", "none"], "no preset 'none'"),
        (["search_r1", "--coupling", "1"], "--coupling 1: write numbers from 0 to below 1"),
        (["search_r1", "--coupling=-0.1,0.5"], "--coupling -0.1,0.5"),
        (["search_r1", "--failure-lengthens", "-1"], "--failure-lengthens -1: write numbers above -1"),
        (["search_r1", "--failure-lengthens", "nan"], "write finite numbers"),
        (["search_r1", "--samples", "1"], "--samples 1: give 2 or more"),
        (["search_r1", "--prompts", "0"], "--prompts 0: give 1 or more"),
        (["search_r1", "--seed", "-1"], "--seed -1: give 0 or more"),
        (["search_r1", "--prompt-from", "(.)"], "--prompt-from: has no effect here"),
    ],
)
def test_bad_input_is_one_line(tmp_path, capsys, arguments, said):
    for name, text in FILES.items():
        (tmp_path / f"{name}.csv").write_text(text)
    out = tmp_path / "out.json"
    argv = [each.replace("FILES", str(tmp_path)) for each in arguments]
    assert main(["route-accuracy", *argv, "--json", str(out)]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.count("\n") == 1
    assert re.match(f"error: .*{re.escape(said) if '.*' not in said else said}", printed.err)
    assert not out.exists()
