# shellcheck shell=bash
# Makes every kubectl and helm command fail when it is first run, including those in functions and
# pipelines. A command that changes something then fails a second time, after taking effect, as if
# the response had been lost. A read counts as new again after each change.
#
# The commands so far are recorded in the file $CALLS.

kubectl() { _flaky kubectl "$@"; }
helm() { _flaky helm "$@"; }

: >"$CALLS.last-change"

_flaky() {
  local call=${*/#pod\/*/POD} is_change=true attempts
  call=${call//$'\n'/ }
  call=${call% --revision *} # every attempt adds a revision, just as it can replace a pod
  case " $call " in
    *' get '* | *' --local '* | *' --dry-run='* | *' status '* | *' history '*)
      is_change=false
      call+=" after $(<"$CALLS.last-change")"
      ;;
  esac
  attempts=$(grep -cxF -- "$call" "$CALLS")
  echo "$call" >>"$CALLS"

  if ((attempts > 0)); then
    command "$@" || return
    "$is_change" || return 0
    echo "$call" >"$CALLS.last-change"
    ((attempts == 1)) || return 0
  fi
  echo "injected failure: $call" >&2
  return 1
}
