#cloud-config
# For a plain image. It downloads an archive that images/packages/build has made.
# Generated. muster user-data writes this file with your own values.
write_files:
  - path: /etc/muster/token
    permissions: "0600"
    content: |
      <replace this line: the output of muster token new>
  - path: /etc/muster/muster.toml
    permissions: "0644"
    content: |
      servers = 3
      token-file = "/etc/muster/token"
      founders = ["10.0.0.11", "10.0.0.12", "10.0.0.13"]
  - path: /var/lib/cloud/muster/10-user-data.env
    permissions: "0600"
    content: |
      program_url='https://downloads.example.com/muster/muster-0.9.0-linux-amd64.tar.gz'
      program_sha256='<sha256 of it>'
      arm64_url='https://downloads.example.com/muster/muster-0.9.0-linux-arm64.tar.gz'
      arm64_sha256='<sha256 of it>'
      units=''
  - path: /var/lib/cloud/muster/functions
    permissions: "0644"
    content: |
      #!/bin/sh
      PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
      for file in /var/lib/cloud/muster/*.env; do
        # shellcheck source=/dev/null
        [ ! -e "$file" ] || . "$file"
      done

      has() { command -v "$1" >/dev/null; }
      fail() { echo "muster: $*" >&2; exit 1; }
      # Each script runs at every boot until it has finished, so a reboot loses nothing.
      finish() { sync; rm -f "$0"; exit 0; }
      get() { curl -fsSg --connect-timeout 10 --speed-time 30 --max-time 1200 "$@"; }
      download() {
        if has curl; then get -L "$1"; return; fi
        timeout 1200 wget -q -t 1 -T 30 -O - "$1" ||
          ! echo "wget: exit code $? (4: no connection or no DNS, 5: certificate or clock, 8: HTTP error)" >&2
      }
      json_field() { sed -n "s/.*\"$1\" *: *\"\([^\"]*\)\".*/\1/p" | sed 's/\\[rn]//g'; }

      # The clock may be set at any moment of a first boot.
      uptime_seconds() { cut -d . -f 1 /proc/uptime; }

      # cloud-init runs runcmd only after these scripts, and runcmd may be what opens the network.
      continue_in_background() {
        echo "muster: cloud-init goes on to runcmd, and Muster keeps trying in the background" >&2
        # shellcheck disable=SC2016
        in_background=yes setsid sh -c 'umask 022; sleep 5; for script in "$0"/muster-*; do "$script"; done' "${0%/*}" </dev/null &
        exit 0
      }

      # retry WHAT FILE COMMAND...: saves the command's output. New permissions take minutes to work.
      retry() {
        what=$1 file=$2 tries=0
        shift 2
        until began=$(uptime_seconds) && "$@" >"$file.part" && [ -s "$file.part" ]; do
          rm -f "$file.part"
          # A slow attempt counts as several, so that the limits are times.
          tries=$((tries + 1 + ($(uptime_seconds) - began) / 5))
          [ "$tries" -lt 6 ] || [ -n "${in_background:-}" ] || continue_in_background
          [ "$tries" -lt "${MUSTER_TRIES:-240}" ] || fail "$what cannot be read, for the reason above. The next boot tries again"
          echo "muster: $what cannot be read; trying again in 5 s" >&2
          sleep "${MUSTER_PAUSE:-5}"
        done
        mv "$file.part" "$file"
      }
  - path: /var/lib/cloud/scripts/per-boot/muster-got-no-program
    permissions: "0755"
    content: |
      #!/bin/sh
      # Downloads Muster, checks it, and installs it unless the image has a later version.
      set -eu
      # shellcheck source=/dev/null
      . /var/lib/cloud/muster/functions
      url=${program_url:-} sum=${program_sha256:-}
      if [ "$(uname -m)" = aarch64 ] && [ -n "${arm64_url:-}" ]; then
        url=$arm64_url sum=${arm64_sha256:-}
      fi
      [ -n "$url" ] || finish
      if [ -n "${prefer_image:-}" ] && muster --version >/dev/null 2>&1; then finish; fi

      # Not in /tmp, where programs may be forbidden to run.
      work=/var/lib/muster-download
      install -d -m 700 "$work"
      trap 'rm -rf "$work"' EXIT
      retry "${url%%\?*}" "$work/download" "${download_with:-download}" "$url"
      [ "$(sha256sum <"$work/download")" = "$sum  -" ] ||
        fail "${url%%\?*} does not have the SHA-256 $sum. Nothing was installed. Put that version back, or make new user-data"

      program=$work/download
      if gzip -t <"$program" 2>/dev/null; then
        tar -xzf "$program" -C "$work"
        program=$work/usr/local/bin/muster
      fi
      chmod 755 "$program"
      new=$("$program" --version) || fail "the program does not run on this $(uname -m) machine"
      old=$(muster --version 2>/dev/null) || old=
      [ "$(printf '%s\n' "$old" "$new" | sort -V | tail -n 1)" = "$new" ] || finish

      if [ -d "$work/usr" ]; then
        tar -xzf "$work/download" -C / --no-same-owner
      else
        install -D -m 755 "$program" /usr/local/bin/muster
      fi
      if has systemctl; then
        systemctl daemon-reload
        systemctl try-restart --no-block muster.service 2>/dev/null || true
      fi
      finish
  - path: /var/lib/cloud/scripts/per-boot/muster-refused-its-configuration
    permissions: "0755"
    content: |
      #!/bin/sh
      # Starts Muster, and reports a mistake in its settings.
      set -eu
      # shellcheck source=/dev/null
      . /var/lib/cloud/muster/functions
      if [ -e "${0%/*}/muster-got-no-program" ] || [ -e "${0%/*}/muster-got-no-token" ]; then exit 0; fi
      has muster || fail "this image has no Muster. Make the user-data with --from URL"

      if systemctl cat muster.service >/dev/null 2>&1; then
        systemctl enable --now --no-block muster.service
      else
        muster up --no-wait
      fi

      for unit in ${units:-}; do
        has systemctl || { echo "muster: $unit is off, because it needs systemd. See docs/host.md#distributions" >&2; continue; }
        systemctl enable --now --no-block "$unit" || echo "muster: $unit was not enabled" >&2
      done

      sync
      rm -f "$0"
      exec muster config check
