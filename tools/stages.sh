#!/usr/bin/env bash
# stages.sh TIER:BUDGET STEP... -- run make targets step by step, stop after the first step that fails, and print how
# long each took. It ends with the tier's CPU time beside its budget, both in minutes.
#
# A step is a target, or several of them: "a+b,c" runs a beside b and then c. What the first prints appears at once,
# and the output of the others follows when it has ended.
# A tier over its budget is marked and does not fail, because a busy machine must not fail a build.
set -u
IFS=: read -r tier budget <<<"$1"
shift
work=$(mktemp -d)
pids=()
trap 'for pid in ${pids[@]+"${pids[@]}"}; do kill -- "-$pid" 2>/dev/null; done; rm -rf "$work"' EXIT

# The whole machine's time counts, since nobody waits for forked workers and Slurm's steps, and `times` misses them.
busy_s() {
  [ ! -r /proc/stat ] || awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" {print int(($2 + $3 + $4 + $7 + $8) / hz)}' /proc/stat
}

in_turn() {
  local target began line status=0
  for target in ${1//,/ }; do
    echo "== $target"
    began=$SECONDS
    "${MAKE:-make}" --no-print-directory "$target" || status=$?
    printf -v line '%-20s %5d s' "$2$target" $((SECONDS - began))
    [ "$status" = 0 ] || line+="  FAILED"
    echo "== $line"
    echo "$line" >>"$3"
    [ "$status" = 0 ] || break
  done
  return "$status"
}

print_cost() {
  printf '%s took %d min %d s' "$tier" $((SECONDS / 60)) $((SECONDS % 60))
  if [ -n "$busy_before_s" ]; then
    local tenths=$((($(busy_s) - busy_before_s) / 6))
    printf ', and %d.%d CPU minutes of its budget of %d' $((tenths / 10)) $((tenths % 10)) "$budget"
    ((tenths <= 10 * budget)) || printf '  OVER BUDGET'
  fi
  echo
}

busy_before_s=$(busy_s)
status=0
for step in "$@"; do
  IFS=+ read -ra lanes <<<"$step"
  set -m # Without job control, background commands would ignore SIGINT and have no process group to end.
  for ((i = 1; i < ${#lanes[@]}; i++)); do
    in_turn "${lanes[i]}" "+ " "$work/$i.times" >"$work/$i.log" 2>&1 </dev/null &
    pids[i]=$!
  done
  set +m
  in_turn "${lanes[0]}" "" "$work/times" || status=$?
  for ((i = 1; i < ${#lanes[@]}; i++)); do
    wait "${pids[i]}" || status=$?
    unset "pids[i]"
    cat "$work/$i.log"
    cat "$work/$i.times" >>"$work/times"
    rm "$work/$i.times"
  done
  [ "$status" = 0 ] || break
done
printf '\nStage times ("+" ran beside the stage above)\n%s\n' "$(cat "$work/times")"
print_cost
exit "$status"
