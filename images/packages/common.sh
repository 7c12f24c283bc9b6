# Parts of the packages' scripts that .deb and .rpm share. None of them stops, starts or restarts k3s.

systemd_runs() { [ -d /run/systemd/system ]; }

# A muster that was installed by hand, or by `muster up`, stands before the package's on the path, and its unit hides the package's.
# Both are kept beside, and said. A link stays at the old place in one step: k3s's units, written by the old one, ask there.
# shellcheck disable=SC2034 # the script that includes this part reads took_over
take_over() {
  took_over=""
  if [ -f /usr/local/bin/muster ] && [ ! -L /usr/local/bin/muster ]; then
    ln -f /usr/local/bin/muster /usr/local/bin/muster.by-hand
    rm -f /usr/local/bin/.muster.link
    ln -s /usr/bin/muster /usr/local/bin/.muster.link
    mv -fT /usr/local/bin/.muster.link /usr/local/bin/muster
    echo "muster: /usr/local/bin/muster was installed by hand: it is kept as muster.by-hand, and a link to /usr/bin/muster stands in its place"
    took_over=yes
  fi
  for name in muster muster-leave; do
    unit=/etc/systemd/system/$name.service
    wanted=/etc/systemd/system/multi-user.target.wants/$name.service
    if [ -f "$unit" ] && [ ! -L "$unit" ]; then
      mv -f "$unit" "$unit.by-hand"
      # What was enabled stays so; the agent's own is enabled in any case, by what follows.
      if [ -L "$wanted" ]; then
        rm -f "$wanted"
        [ "$name" = muster ] || ln -s "/usr/lib/systemd/system/$name.service" "$wanted"
      fi
      echo "muster: $unit was installed by hand and hid the package's: it is kept as $name.service.by-hand; changes of yours belong in: systemctl edit $name"
      took_over=yes
    fi
  done
}

# k3s's units ask muster before every start. Without the program they would never start again, so they are told not to ask.
gate_off() {
  for service in k3s k3s-agent; do
    unit=/etc/systemd/system/$service.service
    grep -qs '^ExecCondition=.*/muster gate ' "$unit" "$unit.d/50-muster-gate.conf" || continue
    mkdir -p "$unit.d"
    {
      echo "# Muster was removed, and k3s starts without asking it. Muster takes this file away when it is installed again and still has"
      echo "# its record of this machine's cluster, or when it sets k3s up anew."
      echo "[Service]"
      echo "ExecCondition="
    } >"$unit.d/90-without-muster.conf"
    echo "muster: $service runs on, and starts from now on without asking muster ($unit.d/90-without-muster.conf)"
  done
  if systemd_runs; then systemctl daemon-reload || true; fi
}

gate_on() {
  for service in k3s k3s-agent; do
    dropin=/etc/systemd/system/$service.service.d
    [ -e "$dropin/90-without-muster.conf" ] || continue
    # Without its ledger (purged, deleted by hand) Muster knows nothing of the cluster that runs here, and would keep k3s down.
    if [ ! -e /var/lib/muster/ledger.json ]; then
      echo "muster: k3s runs here and muster has no record of its cluster: $service goes on starting without asking muster"
      continue
    fi
    rm -f "$dropin/90-without-muster.conf"
    rmdir "$dropin" 2>/dev/null || true
  done
}

# What a removal leaves, in one place for both kinds of package.
left_behind() {
  rm -f /etc/systemd/system/muster.service.d/answer-checks.conf
  rmdir /etc/systemd/system/muster.service.d 2>/dev/null || true
  if [ -L /usr/local/bin/muster ] && [ "$(readlink /usr/local/bin/muster)" = /usr/bin/muster ]; then rm -f /usr/local/bin/muster; fi
  if [ -e /var/lib/muster/host-journal.jsonl ]; then
    echo "muster: what it changed on this host stays changed. To undo it, install muster again and run: muster revert (not possible after a purge)"
  fi
}

# A purge takes away the journal by which `muster revert` undoes what was changed on the host. What is left of that is named here, each
# with the way to undo it, and the files that speak of `muster revert` say so themselves.
left_by_a_purge() {
  for file in /etc/sysctl.d/90-muster.conf /etc/modules-load.d/muster.conf /etc/NetworkManager/conf.d/90-muster.conf /etc/systemd/logind.conf.d/zz-muster.conf /etc/firewalld/policies/muster*.xml; do
    [ -f "$file" ] || continue
    # shellcheck disable=SC2016 # the backquotes are text
    sed -i 's/`muster plan` says why, `muster revert` takes it back/muster was purged; to take this back, delete the file and reboot/' "$file"
    echo "muster: left: $file (to undo: delete it and reboot)"
  done
  if grep -q '^#muster-swap-off# ' /etc/fstab 2>/dev/null; then
    echo "muster: left: swap is switched off in /etc/fstab (to undo: sed -i 's/^#muster-swap-off# //' /etc/fstab, unmask the swap units, reboot)"
  fi
  for service in k3s k3s-agent; do
    unit=/etc/systemd/system/$service.service
    # Advise nobody to delete a k3s that Muster did not install.
    grep -qs '^ExecCondition=.*/muster gate ' "$unit" || continue
    echo "muster: left: $unit, /usr/local/bin/k3s, its data in /var/lib/rancher/k3s and its configuration in /etc/rancher"
    echo "muster: $service goes on running and starts at boot. To remove it for good: systemctl disable --now $service, then delete these files"
  done
}
