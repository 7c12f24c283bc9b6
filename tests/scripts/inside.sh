#!/bin/bash
# What the scripts share that run inside a guest. It is installed only there, so they refuse to run anywhere else.
# Results go to the second serial port, and everything else to the third.
exec 3>/dev/ttyS1 >/dev/ttyS2 2>&1
stty raw -echo <&3
stty raw -echo <&1

# check WORDS COMMAND…: after a failure, the script's function `explain` prints what may be the cause.
check() {
  local words=$1
  shift
  echo "== $words (at $SECONDS s)"
  if "$@"; then
    echo "ok   $words" >&3
  else
    echo "FAIL $words" >&3
    explain
    return 1
  fi
}

within() { # SECONDS COMMAND…
  local deadline=$((SECONDS + $1))
  until "${@:2}"; do
    [ $SECONDS -lt $deadline ] || return 1
    sleep 3
  done
}

finish() {
  echo "== end"
  # This waits until the ports have sent everything.
  stty sane <&3
  stty sane <&1
  poweroff -f
}
