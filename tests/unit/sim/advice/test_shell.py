"""The reader of shell scripts gives the arguments that bash gives, and runs nothing."""

import re
import subprocess
from random import Random

import pytest

from libra.core.errors import UserError
from sim.advice.readers.shell import follow
from sim.advice.readers.source import open_source
from tests.support.examples import examples

SCRIPTS = {
    "defaults": 'A=; B=${A:-${C:-"x y"}}; : ${D:=4}; E=${A-set}; launch "$B" $B $D "$E" ${B:+--b} ${A:+--a} ${F:-}',
    "quotes": "a=1; launch 'k=$a' \"k=$a\" k=\\$a k='x'\"y\"z l=['p','q'] \"say \\\"$a\\\"\" \"a $a ${a}\" a\\ b ''",
    "continuations": "launch a \\\n  b=1 \\\n  `# why` \\\n  c\\\nd \\\n\n: other",
    "arithmetic": "a=7; b=a+1; n=${N:-$(((a + b) * 2))}; launch $n $((a/2)) $((-a/2)) $((a%4)) $((2**10)) "
    "$(( $a > 3 ? ${Z:-5} : 6 )) $((a > 1 && b < 2)) k=$(( (a + 1) / 2 ))",
    "arrays": 'A=(x "y z"\n # note\n k=$((1+1))\n); A+=(w); B=("${A[@]}" v); A[0]=q; E=(); '
    'launch "${B[@]}" ${A[@]} "${A[*]}" ${#A[@]} "${A[1]}" "${A[@]:2}" ${E[@]+"${E[@]}"} ${A[-1]}',
    "strings": 'S="--a 1"; S+=" --b 2"; S="$S \\\n --c 3"; launch $S',
    "editing": "p=/m/Qwen3-8B.v1; launch ${p##*/} ${p%.*} ${p#*/} ${p/8B/4B} ${p,,} ${p:3:5} ${#p}",
    "conditions": 'm=async; n=3\nif [ "$m" = sync ]; then a=1; '
    "elif [[ $m == a* && $n -gt 2 ]]; then a=2; else a=3; fi\n"
    '[ -z "$U" -a "$n" -le 2 ] && b=1 || b=2\nif ! test -n "$U"; then c=1; fi\n'
    "if (( n % 2 )); then d=odd; fi; [[ $m =~ ^(a|b)sync$ ]] && e=1; launch $a $b $c $d $e",
    "case": 'for v in a gpu "x y"; do case "$v" in a|b) R+=(1);; g*) R+=(2);; *) R+=(3);; '
    'esac; done; launch "${R[@]}"',
    "loops": "for ((i=0; i<3; i++)); do A+=($i); done; n=0; while [ $n -lt 4 ]; do n=$((n+1)); "
    '[ $n = 2 ] && continue; A+=(w$n); done; launch "${A[@]}"',
    "functions": "x=outer; f() { local x=$1; shift; [ $x = 1 ] && return; y=no; }\n"
    'g() { launch $x "$@" ${y:-yes} $T; }\n'
    'f 1 2; T=t g a "b c"',
    "scopes": "a=1; (a=2); export b=3 c=$a; unset c; n=b; launch $a $b ${c:-gone} ${!n}",
    "built-ins": 'set -e -- a b; n=2; let n*=3 m=n+1; export "k=$n"; launch "$@" $m $k',
    "paths": 'set -- p; a=x; b=$a/m/$a.sh; c=${a}-$a/$1/d\ne=/$a$1; launch k="$a"$a/x $b $c $e $1_n "$1x"',
    "redirections": "X=1 launch a 2>&1 b | cat",
    "text commands": 'G=0,1,2; p=/m/Qwen3-4B/; launch $(echo $G | tr "," "\\n" | wc -l) $(basename $p) '
    "$(echo $G | awk -F, '{print NF}') $(echo a b | wc -w) $(expr 2 + 3)",
    "eval": 'n=2; CMD="launch a=$n"; eval "$CMD b"',
    "declarations in eval": 'eval "declare n=2"; f() { eval "local n=3"; m=$n; }; f; launch $n $m',
    "IFS": 'A=(x y); old=$IFS; IFS=,; j="${A[1]}"; IFS=$old; s="a b"; IFS=, read x <<< 1; l=$j,z; B=($s $l); '
    "IFS=$'\\n\\t'; n=ten; launch \"${B[@]}\" $n",
}


def arguments(text, path, **pinned):
    reading = follow(text, path, pinned, lambda words: words[0].text == "launch")
    return reading.launches[0].words[1:]


@pytest.mark.parametrize("name", SCRIPTS)
def test_arguments_are_those_that_bash_passes(name, tmp_path):
    stub = "launch() { printf '%s\\0' \"$@\"; }\n"
    bash = subprocess.run(
        ["bash", "-c", stub + SCRIPTS[name]],
        env={"PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert [word.text for word in arguments(SCRIPTS[name], tmp_path / "a.sh")] == bash.stdout.split("\0")[:-1]


STATEMENTS = (
    *(
        "N={n}",
        "N=$((N + {n}))",
        "M=$N",
        "N=${{M:-{n}}}",
        "unset M",
        "export M",
        "M=",
        "((N += {n}))",
        "N={n} true",
    ),
    *("N={n} & wait", "bash set.sh", ". ./set.sh", "bash -c 'N={n}'", "eval N={n}", "echo | N={n}", "shift"),
    *(
        ". ./shift.sh",
        "N=${{1:-{n}}}",
        "f",
        "f && N={n}",
        "f || M={n}",
        "N={n} f",
        "unset -f f",
        "N=$(cat three)",
    ),
)
RARE_STATEMENTS = (
    *(
        "IFS=,",
        "IFS=",
        "IFS=$'\\n\\t'",
        "unset IFS",
        "L={n},5; A=($L); N=${{#A[@]}}",
        "L='{n} 5'; A=($L); M=${{A[1]}}",
    ),
    *('A=(1 {n}); L="${{A[*]}}"; N=${{#L}}', "A=($(cat pair)); N=${{#A[@]}}", "A=($(cat pair)); M=${{A[1]}}"),
    *('IFS=" " read -ra A < pair; N=${{#A[@]}}', 'A=(7 8); for i in "${{!A[@]}}"; do M=$i; done'),
    *(
        'eval "$(cat set.sh)"',
        'eval "$(cat name)={n}"',
        'eval "M={n}; $(cat set.sh)"',
        'eval "declare N={n}"',
    ),
    *(
        'eval "M=\\$N"',
        'eval "N=$(cat three)"',
        ". ./declare.sh",
        "L=$(cat name); M=${{!L:-{n}}}",
        "set {n} 1",
        "A=({{1,{n}}}); N=${{#A[@]}}",
    ),
    *("declare -i M; M+={n}", "M=$((N++))", "((N = $(cat three)))", "((N %= 2))", "((M = 1, N = {n}))"),
    *("false; M=${{?}}", "[[ a3 =~ [0-9] ]]; M=${{BASH_REMATCH[0]}}"),
)
INNER = {
    "function": (
        "local N",
        "local N={n}",
        "declare M={n}",
        "declare -g M={n}",
        "return",
        "return 1",
        "false; return",
    ),
    "loop": ("break", "continue"),
}
CONDITIONS = (
    "true",
    "false",
    '[ "$N" -gt 2 ]',
    "[ -n $M ]",
    "[ $M != 2 ]",
    '[[ $N == "*" ]]',
    "grep -q 3 three",
)
BLOCKS = {
    "if {c}; then\n{a}\nelse\n{b}\nfi": "",
    "{c} && {{\n{a}\n}}": "",
    "(\n{a}\n)": "process",
    'case $N in\n1|2) {a}\n;&\n"?") {b}\n;;\nesac': "",
    "case $N in\n[13]) {a}\n;;&\n*) {b}\n;;\nesac": "",
    "for i in 1 2; do\n{a}\n{b}\ndone": "loop",
    "for i in 1 2; do\nfor j in 1 2; do\n{a}\n{c} && break 2\ndone\n{b}\ndone": "loop",
    "for i in $(seq 3); do\nN=$((N + 1))\ndone": "",
    "while read -r line; do\nN={n}\ndone < three": "",
    "f() {{\n{a}\n{b}\n}}": "function",
}


def statement(random, statements, within=(), depth=0):
    values = {"n": random.randint(1, 4), "c": random.choice(CONDITIONS)}
    if depth > 1 or random.random() < 0.55:
        forms = [each for each in statements if not (depth and "f" in each.split())]  # f never calls itself
        return random.choice([*forms, *(each for kind in within for each in INNER[kind] * 3)]).format(
            **values
        )
    form = random.choice([*BLOCKS])
    within = {"": within, "process": (), "function": ("function",), "loop": (*within, "loop")}[BLOCKS[form]]
    a, b = (statement(random, statements, within, depth + 1) for _ in range(2))
    return form.format(a=a, b=b, **values)


@pytest.mark.parametrize(
    ("statements", "least"), [(STATEMENTS, 0.4), (STATEMENTS + RARE_STATEMENTS, 0.2)], ids=["usual", "rare"]
)
def test_no_argument_of_a_generated_script_is_misread(tmp_path, statements, least):
    """An argument is the one that bash passes, unless it is asked for, or follows from a listed guess."""
    files = {"set.sh": "N=7", "shift.sh": "shift", "three": "3", "inner.sh": "launch ${N:-none} ${M:-none}"}
    files |= {"pair": "3 4", "name": "N", "declare.sh": "declare M=8"}
    for name, text in files.items():
        (tmp_path / name).write_text(text + "\n")
    texts = []
    for random in map(Random, range(examples(1600))):
        lines = [statement(random, statements) for _ in range(random.randint(2, 6))]
        last = random.choice(["bash inner.sh", *[files["inner.sh"]] * 4])
        texts.append("\n".join(["set -- 5 6; N=1; f() { M=3; }", *lines, last]))
    whole = 'launch() { echo launch "$@"; }; export -f launch\n' + "".join(
        f"(\n{each}\n)\n" for each in texts
    )
    bash = subprocess.run(
        ["bash", "-s"],
        input=whole,
        cwd=tmp_path,
        env={"PATH": "/usr/bin:/bin", "FUNCNEST": "8"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    num_decided = 0
    for text, line in zip(texts, bash.stdout.splitlines(), strict=True):
        reading = follow(text, tmp_path / "a.sh", {}, lambda words: words[0].text == "launch")
        words = reading.launches[0].words
        if not (reading.guesses or any(each.missing for each in words)):
            assert [each.text for each in words] == line.split(), text
            num_decided += 1
        elif not reading.guesses:
            assert words[1].missing or words[1].text == line.split()[1], text
            assert words[-1].missing or words[-1].text == line.split()[-1], text
    assert num_decided > least * len(texts)


@pytest.mark.parametrize(
    "command",
    ["python3 -m verl.trainer.main_ppo data.train_batch_size=$N", "python3 grpo.py --num_generations $N"],
)
def test_a_guess_is_listed_where_only_a_second_one_would_change_the_job(tmp_path, command):
    (path := tmp_path / "a.sh").write_text(f"N=8\nif probe; then\n  other && N=4\nfi\n{command}\n")
    assert f"`probe` ({path}:2) is false, since nothing is executed" in open_source(path, {}, 8).notes


VERL = "python3 -m verl.trainer.main_ppo"
BATCH = "data.train_batch_size"


@pytest.mark.parametrize(
    ("text", "question", "name"),
    [
        ('N=8\neval "$(python sizes.py)"\n{} data.train_batch_size=$N', "2: .* needs execution", BATCH),
        ('\neval "$(cat sizes)"\n{} data.train_batch_size=${{N:-8}}', "2: .* needs execution", BATCH),
        (
            'IFS=, read -ra G <<< "$V"\nN=${{#G[@]}}\n{} data.train_batch_size=$N',
            "2: .* needs execution",
            "N",
        ),
        (
            "IFS=:\nA=trainer.nnodes=1:data.train_batch_size=4\n{} $A",
            "3: .* changed IFS",
            "data.train_batch_size",
        ),
    ],
)
def test_what_a_shell_form_leaves_open_is_asked_for_by_its_line(tmp_path, text, question, name):
    (path := tmp_path / "a.sh").write_text(text.format(VERL) + "\n")
    with pytest.raises(UserError, match=rf"a\.sh:{question}.* --set {name}=VALUE") as raised:
        open_source(path, {})
    answers = {each: "4" for each in re.findall(r"--set (\S+)=VALUE", str(raised.value))}
    source = open_source(path, answers)
    assert source.settings.peek("data.train_batch_size") == "4"


def test_the_hook_of_an_environment_sets_no_variable_of_the_job(tmp_path):
    assert arguments('N=8; eval "$(conda shell.bash hook)"; launch $N', tmp_path / "a.sh")[0].text == "8"


@pytest.mark.parametrize("loop", ["for i in $(seq 3)", "for ((i=0; i<3; i++))", "while true"])
def test_a_launch_in_a_loop_is_said_to_be_read_once(tmp_path, loop):
    (path := tmp_path / "a.sh").write_text(f"{loop}; do {VERL} data.train_batch_size=8; done\n")
    assert f"only one pass of the loop at {path}:1 is read" in open_source(path, {}).notes


def test_commands_are_not_run(tmp_path):
    mark = tmp_path / "mark"
    (tmp_path / "other.sh").write_text(f"touch {mark}\n")
    text = f"touch {mark}\nA=$(touch {mark})\nsource other.sh\neval 'touch {mark}'\necho > {mark}\n"
    text += f"launch `touch {mark}` $A"
    words = arguments(text, tmp_path / "a.sh")
    assert not mark.exists()
    assert [word.missing.split()[0] for word in words] == [f"{tmp_path}/a.sh:6:", f"{tmp_path}/a.sh:2:"]


@pytest.mark.parametrize("command", ["read -r N < file", "printf -v N %d 2", "mapfile N < file"])
def test_a_variable_that_a_command_fills_loses_its_earlier_value(command, tmp_path):
    assert "needs execution" in arguments(f"N=1\n{command}\nlaunch $N", tmp_path / "a.sh")[0].missing


def test_a_pinned_variable_wins_over_an_assignment(tmp_path):
    assert arguments("N=$(nproc)\nlaunch $((N * 2))", tmp_path / "a.sh", N="4")[0].text == "8"


@pytest.mark.parametrize(
    "text",
    [
        "f() { f; }; f",
        "source a.sh",
        "a=xx; for ((i=0; i<99; i++)); do a=$a$a; done",
        "a=(1); for ((i=0; i<99; i++)); do a+=(${a[@]}); done",
        "a=a; b=$((a))",
    ],
)
def test_a_script_that_grows_without_end_is_refused(text, tmp_path):
    (path := tmp_path / "a.sh").write_text(text)
    with pytest.raises(UserError, match=r"a\.sh"):
        arguments(text, path)


def test_a_script_ends_at_an_exit_outside_of_any_block(tmp_path):
    launch, path = "python3 -m verl.trainer.main_ppo data.train_batch_size=", tmp_path / "a.sh"
    path.write_text(f"echo retired; exit 0\n{launch}2\n")
    with pytest.raises(UserError, match=r"no command starts .* nothing after the exit at .*a\.sh:1 is read"):
        open_source(path, {})
    (tmp_path / "old.sh").write_text(f"exit\n{launch}2\n")
    path.write_text(f'[ -z "$KEY" ] && exit 1\nbash old.sh\n{launch}4\nexit\n{launch}8\n')
    source = open_source(path, {})
    assert source.settings.peek("data.train_batch_size") == "4"
    assert "launch commands" not in str(source.notes)


@pytest.mark.parametrize("values", ["M=([a]=2 [b]=4)", "M; M[b]=4; M[a]=2"])
def test_an_element_of_an_associative_array_is_asked_for_by_a_name_that_answers(tmp_path, values):
    text = f"a=0; b=0; declare -A {values}\nN=${{M[b]}}\nlaunch $N"
    word = arguments(text, tmp_path / "a.sh")[0]
    assert ("needs execution" in word.missing, word.variable) == (True, "N")
    assert arguments(text, tmp_path / "a.sh", N="4")[0].text == "4"
