//! The table of every rule. A rule is the stable name under which Muster reports a problem or a wait. Its texts
//! appear in `muster why --explain`, muster-rules(7) and `docs/troubleshooting.md`, and are Markdown with links
//! relative to `docs`.
//!
//! Each section has a title and a set of columns. Each entry has the enum variant, the name, a [`ResolvedBy`], an
//! optional [`Limit`] in parentheses, an optional [`Severity`] in brackets, and one text per column.

use super::{ERROR, Limit, REFUSAL, ResolvedBy, STEPS, Section, Severity};

rules! {
    "Before anything runs" STEPS {
        BootUrlUnfetched "boot-url-unfetched" Either:
            "the kernel's command line has a URL in `muster.config-url` or `muster.token-url`, and the configuration or token cannot be downloaded from it"
            | "tries again after 1 to 30 seconds; needs it once per boot"
            | "make the boot server answer. To test it, `curl` the address from this machine";
        ConfigurationRefused "configuration-refused" Either:
            "the configuration has an error, or there is no usable token. `muster why` shows each file and line"
            | "reads the files again when they change"
            | "correct the lines that `muster why` shows";
        ConfigurationChanged "configuration-changed" Either [Alert]:
            "the settings were changed after Muster started, or now have an error. Muster still uses the old ones"
            | "checks again every few seconds"
            | "`systemctl restart muster`; k3s keeps running. If you changed an immutable setting, such as the cluster's name or networks, undo that first";
        ClusterKeeps "cluster-keeps" Either [Alert]:
            "the settings have other networks, another domain or another datastore than the running cluster, or lack its `secrets-encryption`. These cannot be changed in an existing cluster"
            | "keeps running with what the cluster has"
            | "put back the values that `muster why` shows";
        ConfigurationDoubtful "configuration-doubtful" Either [Alert]:
            "a setting is probably a mistake. Muster accepts it, because this machine cannot create a cluster with it"
            | "nothing, because the cluster may depend on it"
            | "run `muster config check`, and read each line before you change anything";
        ConfigurationUnprotected "configuration-unprotected" Either [Alert]:
            "users other than root can write to a configuration file or directory. A new machine would refuse to start, but this one has run before"
            | "keeps running"
            | "run the commands that `muster why` shows";
        HostName "host-name" Either:
            "Kubernetes does not accept the host name: it is empty, `localhost`, too long, or has a character such as `_`"
            | "checks again"
            | "set `node-name`, or give the host another name";
        NoDefaultRoute "no-default-route" Either:
            "the machine has no default route, and neither `node-ip` nor `interface` is set"
            | "checks again"
            | "add a route. One to a [dummy interface](host.md#the-nodes-address) is enough";
        NoNodeAddress "no-node-address" Either:
            "this machine has no usable node address: `node-ip` or `interface` refers to one that does not exist here, the interface is not up yet, or the cluster is dual-stack and the interface has only one address family"
            | "checks again"
            | "correct `node-ip` or `interface`, or give the interface the address that `muster why` shows";
        NoInitSystem "no-init-system" Either:
            "neither systemd nor OpenRC runs here"
            | "checks again"
            | "use a system with one of them: k3s runs as a service";
        GossipPortTaken "gossip-port-taken" Either:
            "another process uses the gossip port"
            | "tries again"
            | "`ss -lunp` shows the process: move it to another port. Or set `gossip-port` to another number on every machine";
        AlreadyRunning "already-running" Either:
            "another `muster run` already runs on this machine"
            | "tries again"
            | "stop the one that you started by hand, not the service";
        LedgerUnreadable "ledger-unreadable" Either:
            "the ledger, the file with this machine's identity and cluster, is damaged or was edited"
            | "changes nothing; k3s keeps running"
            | "if the file was edited, undo the edit. Do not restore an old copy, because it lacks later decisions. Otherwise rejoin as a new node: `muster reset`";
        LedgerNewer "ledger-newer" Either:
            "a newer version of Muster wrote the ledger"
            | "changes nothing; k3s keeps running"
            | "install the newer version again. Do not move the state directory away: it records this machine's cluster";
        MusterTooOld "muster-too-old" Person:
            "another machine runs a Muster that is older than the previous release"
            | "continues, but that machine may ignore orders or take the floating address"
            | "[upgrade one release at a time](upgrades.md#upgrade-muster)";
        LedgerUnwritable "ledger-unwritable" Either:
            "the state directory is read-only, or the disk is full"
            | "changes nothing, and tries again"
            | "make room, or make the directory writable; then `systemctl restart muster`";
    }
    "The host" STEPS {
        PreparingHost "preparing-host" Muster:
            "Muster sets up swap, kernel modules and sysctls"
            | "nothing else until that is done"
            | "";
        HostPreparationFailed "host-preparation-failed" Either:
            "the host could not be prepared, or the record of the changes is damaged"
            | "tries again"
            | "fix the cause that `muster why` shows. If the record is damaged, move it away; `muster revert` can then undo nothing";
        HostOtherK3s "host.other-k3s" Either:
            "k3s runs here, and Muster has no record of it: a cluster may depend on it"
            | "changes nothing on this machine"
            | "do not stop that k3s. To adopt its cluster: `muster adopt`. To keep Muster off this machine: `systemctl disable --now muster`. If Muster installed that k3s and lost its state directory, restore the directory's latest state, not an older copy";
        HostMetadata "host.metadata" Either:
            "the routing rules that keep pods away from a cloud's [metadata service](clouds.md#pods-and-the-metadata-service) were deleted, or cannot be set"
            | "sets them again, and does not start k3s without them"
            | r#"find the program that deletes them, or use a kernel with policy routing. If the metadata service gives no access to the cluster token, set `host.skip = ["metadata"]`"#;
        HostDefaultRoute "host.default-route" Either:
            "the machine has no default route, so it reaches no Kubernetes service"
            | "changes nothing until `node-ip` or `interface` is set"
            | "[add a route](host.md#the-nodes-address)";
        HostHostName "host.host-name" Either:
            "Kubernetes does not accept the host name"
            | "changes nothing until you act or the cause is gone"
            | "set `node-name`, or give the host another name";
        HostClock "host.clock" Either:
            "the clock is set to a date before 1980, so k3s would not start"
            | "changes nothing until you act or the cause is gone"
            | "set the clock";
        HostCgroupControllers "host.cgroup.controllers" Either:
            "the kernel does not give k3s a cgroup controller that it needs"
            | "changes nothing until you act or the cause is gone"
            | "add `cgroup_memory=1 cgroup_enable=memory` to the kernel's command line, then reboot";
        HostCgroupVersion "host.cgroup.version" Either:
            "the machine boots with cgroup version 1, and k3s refuses that since 1.35"
            | "changes nothing until you act or the cause is gone"
            | r#"boot with version 2; or write `kubelet-arg = ["fail-cgroupv1=false"]` under `[k3s.server-config]` and `[k3s.agent-config]`"#;
        HostPort6444 "host.port.6444" Either:
            "another process uses TCP port 6444"
            | "changes nothing until you act or the cause is gone"
            | "`muster doctor` shows the process. If it is a k3s, do not stop it: a cluster may depend on it. Move any other process to another port";
        HostPort10250 "host.port.10250" Either:
            "another process uses TCP port 10250"
            | "changes nothing until you act or the cause is gone"
            | "`muster doctor` shows the process. If it is a k3s, do not stop it: a cluster may depend on it. Move any other process to another port";
        HostPort6443 "host.port.6443" Either:
            "another process uses TCP port 6443"
            | "the machine can become an agent, not a server"
            | "`muster doctor` shows the process. If it is a k3s, do not stop it: a cluster may depend on it. Move any other process to another port";
        HostPort2379 "host.port.2379" Either:
            "another process uses TCP port 2379, often an etcd of the distribution"
            | "the machine can become an agent, not a server"
            | "`muster doctor` shows the process. If a cluster uses it, leave it alone: this machine can still be an agent. Only if nothing uses that etcd: `systemctl disable --now etcd`";
        HostPort2380 "host.port.2380" Either:
            "another process uses TCP port 2380"
            | "the machine can become an agent, not a server"
            | "`muster doctor` shows the process. If a cluster uses it, leave it alone: this machine can still be an agent. Only if nothing uses that etcd: `systemctl disable --now etcd`";
        HostPortShadowed "host.port.shadowed" Either [Alert]:
            "a process on the host listens on a port whose traffic goes to a pod, or on TCP 80 or 443, which k3s's ingress would take over"
            | "does not set up a new machine. On a member, only reports it"
            | "move the process or the Service to another port, or disable Traefik. See [ports that k3s takes](host.md#ports-that-k3s-takes)";
        HostDiskExec "host.disk.exec" Either:
            "k3s's data directory is on a file system that is mounted with `noexec`, and k3s runs its binaries from there"
            | "changes nothing until you act or the cause is gone"
            | "mount it without `noexec`. Only on a machine that was never in a cluster: set `k3s.data-dir` to another file system";
        HostSysctlNetIpv4IpForward "host.sysctl.net.ipv4.ip_forward" Either:
            "another program switched IP forwarding off while k3s runs. The same rule watches the other [needed sysctls, and swap](host.md#while-k3s-runs)"
            | "switches it on again, and reports it for an hour"
            | "find the program that changes it, and stop it from doing so. If the change is intended, add the check's name to `host.skip`, but pods cannot reach other machines without IP forwarding";
        HostMemoryServer "host.memory.server" Either:
            "the machine has too little memory for a server"
            | "the machine can become an agent"
            | r#"add memory, or set `role = "agent"`"#;
        HostSkip "host.skip" Either:
            "`host.skip` lists a [host check](host-rows.md) that does not exist"
            | "keeps running"
            | "correct the name";
        HostUnfitForServer "host-unfit-for-server" Muster:
            "a host check has failed that a server must pass. `muster doctor` shows which"
            | "the machine joins as an agent"
            | "";
    }
    "The k3s binary" STEPS {
        K3sWanted "k3s-wanted" Muster:
            "k3s is not installed yet"
            | "downloads it"
            | "";
        FetchingK3s "fetching-k3s" Muster(Rollout):
            "k3s is being downloaded"
            | "continues"
            | "";
        K3sUnavailable "k3s-unavailable" Either [Alert]:
            "no source has the right k3s: the file is missing, its checksum is wrong, or it is for another version or architecture. `muster why` names the failure of each source"
            | "tries all sources again"
            | "set `k3s.version` to the release that `muster why` shows. Or put the right file and its checksum file there, or correct `k3s.sources`";
        K3sUpgrade "k3s-upgrade" Either:
            "a different release of k3s is downloaded, and is not running yet"
            | "restarts k3s with it: one server at a time, then the agents"
            | "with one or two servers, run the command that `muster why` shows";
        K3sUpgradeHalted "k3s-upgrade-halted" Either [Urgent]:
            "a machine did not become ready with the new release of k3s, or workloads that ran before the upgrade did not start again"
            | "rolls that machine back to the previous release, if etcd allows it, and upgrades no other machine"
            | "find the cause there: `muster log -v`, `journalctl -u k3s`. Then `muster upgrade k3s` with the same release, or another one";
        K3sImagesMissing "k3s-images-missing" Either [Alert]:
            "this machine loads k3s's images from an air-gap archive, and no source has the archive of the next release"
            | "tries all sources again. No server starts that release meanwhile"
            | "put the archive next to the release's binary, and list it in the checksum file there";
        K3sImagesOld "k3s-images-old" Either [Remark]:
            "the cluster was upgraded, this machine's air-gap image archive is for an older or unknown release, and no source has the new archive"
            | "joins anyway, and tries all sources again every 10 minutes"
            | "put the archive next to the release's binary. If this machine's archive is the right one, add the release to its file name";
        MachineUnwell "machine-unwell" Either [Urgent]:
            "a machine is unhealthy, even if its Node is Ready: Secrets cannot be read through that server, or a system workload has not run since k3s restarted there"
            | "holds planned restarts on all other machines. If the release or the settings are new, rolls them back after 5 minutes"
            | "see [after a restart](maintenance.md#after-a-restart)";
        PodTest "pod-test" Muster:
            "k3s has started, and Muster has not verified yet that a pod can start on this machine and reach the cluster"
            | "waits for a new pod there, or runs a short-lived one"
            | "nothing";
        PodsDoNotStart "pods-do-not-start" Person:
            "a machine's Node is Ready, but a new pod does not start there, the API does not reach its kubelet, or its pods are cut off from Services or from all other machines"
            | "reports Kubernetes's error, and repeats the test. If a new release or new settings are the cause, rolls them back after 5 minutes"
            | "fix the quoted cause. See [the pod test](maintenance.md#the-pod-test)";
        PodNetwork "pod-network" Person:
            "for a minute, a machine's pods have not reached a Service, DNS or the pods of another machine. Or they resolve outside names differently from the machine, or clients cannot reach the ingress"
            | "reports it, and keeps probing"
            | "`muster why` on that machine shows which checks fail. See [the pods' network](maintenance.md#the-pods-network)";
        IngressUnchecked "ingress-unchecked" Muster(Unlimited):
            "no other machine can check that the firewall lets clients reach the ingress, because the cluster has only one machine, or another machine's ingress has never answered"
            | "connects to the ingress from the machine itself"
            | "open your site from another computer";
        IngressElsewhere "ingress-elsewhere" Either [Remark]:
            "a load balancer other than ServiceLB, such as MetalLB, has given the ingress its own address, so the floating address serves only the API"
            | "probes the ingress at its own address"
            | "point the DNS names of your sites at the address that `muster why` shows";
        WorkloadDown "workload-down" Person:
            "a Deployment of `kube-system`, such as CoreDNS, or a system DaemonSet on this machine has had no ready pod for 10 minutes"
            | "only reports it"
            | "repair or delete it. For the cause: `kubectl get pods -A`";
        K3sSettingsFailed "k3s-settings-failed" Person [Urgent]:
            "k3s did not work on this machine after its settings were changed"
            | "rolls k3s back to the last settings that worked, and holds planned restarts on all other machines"
            | "correct or undo the change, and restart Muster. To try the same settings again: `muster retry`. See [after a restart](maintenance.md#after-a-restart)";
        SettingsChanging "settings-changing" Muster(Rollout) [Progress]:
            "a change of the cluster's settings is being rolled out"
            | "applies it one machine at a time, and rolls it back if a machine becomes unhealthy"
            | "nothing. To see the progress: `muster config diff`";
        SettingsStalled "settings-stalled" Person:
            "a change of the cluster's settings has not finished after 30 minutes"
            | "keeps waiting"
            | "`muster config diff` lists the machines that are behind. They must be able to reach the servers' gossip port over TCP. To roll the change back: `muster config undo`";
        SettingsRefused "settings-refused" Person:
            "this machine cannot use the cluster's settings"
            | "keeps the ones that it has, and checks again. A new machine does not join"
            | "correct the cause, or [override the key](configuration.md#change-the-cluster) there";
        SettingsDiffer "settings-differ" Person:
            "two machines differ in a setting that must be the same, or one has differed for an hour from [an imported setting](configuration-reference.md#imported-settings)"
            | "uses each machine's own value"
            | "choose one: `muster config set KEY VALUE`";
        SettingsMixed "settings-mixed" Either:
            "old and new machines of an autoscaling group differ in a setting that [an instance refresh changes](configuration.md#change-the-cluster-by-its-file)"
            | "uses the higher number of servers, and otherwise each machine's own value"
            | "let the refresh finish, or choose one value: `muster config set KEY VALUE`";
        SettingsUnusable "settings-unusable" Person:
            "a new machine could not replace a server with [its settings](configuration.md#change-the-cluster-by-its-file)"
            | "runs it as an agent, and does not report it to its autoscaling group as ready, so an instance refresh stops"
            | "correct the setting that `muster why` shows, or go back to the old file";
        ChangeIgnored "change-ignored" Person:
            "all servers have a newer k3s in their image, or a newer value in their configuration files, but the cluster's own release or settings override it"
            | "keeps what the cluster has"
            | "run the command that `muster why` shows. Or put the cluster's value into the file, or its release into `k3s.version`";
        ManifestWaits "manifest-waits" Muster(Rollout) [Progress]:
            "k3s has rejected [a manifest](configuration.md#rejected-manifests) that may only lack a CRD, a namespace or a webhook so far"
            | "waits for up to 10 minutes, while k3s tries again every 15 s"
            | "";
        ManifestRejected "manifest-rejected" Person:
            "k3s keeps rejecting [a manifest](configuration.md#rejected-manifests) of this server, so some of its objects are missing or outdated"
            | "nothing: k3s tries again every 15 s"
            | "`muster why` quotes k3s's reason. Install what the manifest needs, correct it, or remove it with `muster config unset NAME`";
        FileMissing "file-missing" Person:
            "a setting refers to a file that this machine does not have"
            | "nothing. What needs the file fails, perhaps only when this machine becomes a server"
            | "on a server that has the file: `muster config put FILE`. Or copy it here";
        FilesDiffer "files-differ" Either:
            "k3s reads a file on this server that another machine lacks, such as a static pod"
            | "nothing. The file is lost when the servers that have it are replaced"
            | "[distribute it to the cluster](configuration.md#files): `muster config put FILE`. If the difference is intended, nothing";
        K3sVersionOverruled "k3s-version-overruled" Muster(Unlimited):
            "`k3s.version` on this machine is newer than the release of its cluster"
            | "uses the release of the cluster"
            | "nothing. To change the cluster: `muster upgrade k3s`";
        K3sRestartWaits "k3s-restart-waits" Muster:
            "another server's etcd member became unavailable just before k3s was due to restart here"
            | "tries again"
            | "";
        K3sUpgradeRefused "k3s-upgrade-refused" Either:
            "the running k3s cannot be upgraded to this release: it is an older minor release, it skips a minor release, it was built earlier and lacks fixes, or the two etcd versions are incompatible"
            | "keeps the old k3s"
            | "upgrade first to the release that `muster why` shows";
        K3sUpgradeWaits "k3s-upgrade-waits" Either:
            "this agent would get a newer k3s than a server has, or a server has not reported its release"
            | "keeps the old k3s until all servers have the new one"
            | "upgrade the servers first, Muster before k3s. If the server that `muster why` shows is down, start it";
    }
    "Peers" STEPS {
        NoPeerAnswers "no-peer-answers" Either:
            "no other machine answers. `muster why` shows the state of each discovery source, and counts the messages that could not be decrypted, which come from machines with another token or cluster name"
            | "keeps querying every discovery source"
            | "run `muster discover`. Compare the token and `cluster` on the machines, and open the gossip port for UDP both ways";
        ParametersDiffer "parameters-differ" Either:
            "another machine has a different value of a setting that must be the same everywhere. `muster why` shows both values"
            | "neither machine takes part in creating the cluster"
            | "give all machines the same value, and restart `muster` there";
        NameRecentlyUsed "name-recently-used" Muster:
            "a machine of this name has recently answered at another address. It may be this machine before a reboot"
            | "waits up to 150 s to see whether that machine still answers"
            | "";
        DuplicateName "duplicate-name" Either:
            "another live machine has this machine's name"
            | "changes nothing, unless this machine holds data"
            | "change the host name or the `node-name`, whichever the message reports";
        IdentityCloned "identity-cloned" Either:
            "this machine's disk is a copy of another machine's disk, or a snapshot from before it joined"
            | "changes nothing on the copy, or on both machines; k3s of the original keeps running"
            | "on the copy, run `muster reset`, or power it off. Then restart `muster` on the original, and repeat that if it still reports this rule";
        DiskRolledBack "disk-rolled-back" Muster:
            "this member's disk was restored from a snapshot"
            | "continues. A server whose etcd has lost entries rejoins empty"
            | "";
        MachineIdShared "machine-id-shared" Either:
            "another live machine has the same `/etc/machine-id`: both were copied from one image"
            | "keeps running"
            | "empty `/etc/machine-id` in the image. Do not change it on machines that are in a cluster, because they would lose their membership";
        ProductUuidShared "product-uuid-shared" Either:
            "another live machine has the same hardware UUID"
            | "keeps running"
            | "give the copied virtual machine a UUID of its own";
        HardwareAddressShared "hardware-address-shared" Either:
            "another live machine has the same hardware (MAC) address"
            | "keeps running"
            | "give each machine an address of its own";
        AddressShared "address-shared" Either:
            "another live machine reports this machine's address. Virtual machines behind a NAT often have the same one"
            | "a machine without data waits; a member keeps running"
            | "set `interface` on every machine to the network interface by which the machines reach each other";
        TokenChanging "token-changing" Muster(Rollout):
            "somebody ran `muster token rotate`, and not all machines use the new token yet"
            | "distributes it to every member. No machine encrypts with the new token until the others accept it"
            | "if it lasts, upgrade Muster on the machines that `muster why` shows, or switch them off";
        AccessNotUpdated "access-not-updated" Either [Alert]:
            "a server cannot write the binding `muster-admins` or a worker's identity on its Node, or cannot read or write the record of removed machines"
            | "tries again. Until it succeeds, kubeconfigs from before a token rotation keep their permissions, and new ones have none"
            | "correct the error that `muster why` shows, such as an admission webhook. `kubectl` as root on a server needs no binding";
        KubeconfigsUnrecorded "kubeconfigs-unrecorded" Either [Alert]:
            "a server cannot save the record of issued kubeconfigs, on its disk or in the ConfigMap `muster-kubeconfigs`"
            | "tries again. Until it succeeds, `muster kubeconfig --list` may be incomplete on other machines"
            | "correct the error that `muster why` shows, such as an admission webhook or a full disk";
        K3sPasswordsChanging "k3s-passwords-changing" Muster(Rollout):
            "the new token has new passwords for k3s, and some servers still accept the old ones"
            | "restarts k3s on one server at a time, while all others are up. It also restarts an agent that is refused with the old password"
            | "if it lasts, look at the server that `muster why` shows: start it, give it the new token, or upgrade its Muster";
        ClusterRenamed "cluster-renamed" Either:
            "`cluster` in the configuration is not the name with which this machine joined its cluster"
            | "changes nothing until you act or the cause is gone"
            | "put the old name back, and restart `muster`: a cluster cannot be renamed. Only to move this machine to another cluster: `muster reset`";
    }
    "Creating the cluster" STEPS {
        WaitingForFounders "waiting-for-founders" Either:
            "too few machines are up to create the cluster. They must have the same settings"
            | "waits"
            | "start the missing machines";
        VotersHeard "voters-heard" Muster:
            "another possible founder was discovered"
            | "saves its name, and continues"
            | "";
        TooManyFounders "too-many-founders" Either:
            "so many machines have booted that two separate groups could each reach the number in `founders`, and create two clusters"
            | "changes nothing until you act or the cause is gone"
            | "copy the line that `muster why` shows into the configuration of every machine, and restart `muster` there. It [names the founders](create.md#which-machines-create-the-cluster)";
        NotAFounder "not-a-founder" Either:
            "this machine is not listed in `founders`"
            | "waits for them, and joins the cluster"
            | "start the listed machines. If this machine should be one of them, add its address to `founders` on every machine";
        OneFounderManyMachines "one-founder-many-machines" Either:
            "with `founders = 1`, every machine that has this configuration could create a cluster of its own"
            | "changes nothing until you act or the cause is gone"
            | "copy the line that `muster why` shows into the configuration of every machine. It names the one machine that creates the cluster";
        GroupExceedsFounders "group-exceeds-founders" Either:
            "this autoscaling group can grow so large that two parts of it could each reach the number in `founders`, and create two clusters"
            | "keeps running; reports `too-many-founders` if that happens"
            | r#"set `founders` on every machine to the number that `muster why` names, or limit the size of the group. Machines that will only be workers can have `role = "agent"`"#;
        ViewSettling "view-settling" Muster:
            "enough machines are up, and their number has just changed"
            | "waits until it is stable, for `timing.settle-ms`"
            | "";
        FoundingElsewhere "founding-elsewhere" Muster:
            "another machine is creating the cluster"
            | "approves that cluster when it has seen its CA"
            | "";
        Nominating "nominating" Muster:
            "it is this machine's turn to create the cluster"
            | "asks the others to agree"
            | "";
        Promising "promising" Muster:
            "another machine asked for a turn to create the cluster"
            | "writes that to disk, and agrees"
            | "";
        WaitingForPromises "waiting-for-promises" Muster:
            "too few machines have agreed to let this one create the cluster"
            | "waits"
            | "";
        StartingProvisional "starting-provisional" Muster:
            "enough machines have agreed to let this one create the cluster"
            | "starts a provisional cluster that nobody can join yet"
            | "";
        ProvisionalStarting "provisional-starting" Muster:
            "the provisional cluster is starting"
            | "proposes it when its API is ready"
            | "";
        Proposing "proposing" Muster:
            "the provisional cluster is up"
            | "proposes it to the others"
            | "";
        CarryingOn "carrying-on" Muster:
            "this machine has approved the cluster of another one, which may have finished"
            | "asks that machine, and proposes the same cluster again if it answers"
            | "";
        FounderUnproven "founder-unproven" Muster:
            "the machine that is creating the cluster cannot be verified yet: its API is unreachable from here, or presents another CA"
            | "does not approve it; asks again"
            | "if it lasts, allow TCP 6443 from this machine to that one";
        Voting "voting" Muster:
            "this machine has verified the API and the CA of the machine that is creating the cluster"
            | "writes that to disk, and approves its cluster"
            | "";
        WaitingForVotes "waiting-for-votes" Muster:
            "this machine proposed its cluster, and too few others have approved it"
            | "waits"
            | "";
        Overtaken "overtaken" Muster:
            "another machine has started a newer attempt to create the cluster"
            | "withdraws its own proposal"
            | "";
        BallotPause "ballot-pause" Muster:
            "another machine's attempt to create the cluster came first"
            | "tries again after a random pause"
            | "";
        CertificateRefused "certificate-refused" Either:
            "a machine proposed a cluster with other settings"
            | "does not approve it"
            | "compare the settings; see `parameters-differ`";
        VotedFounderSilent "voted-founder-silent" Either:
            "the machine that was creating the cluster does not answer. Its cluster may already exist"
            | "waits for it, or for another machine that has not approved its cluster"
            | "start that machine. Only if it is destroyed: [annul its \
               cluster](recovery.md#the-founder-is-gone)";
        VotedParametersDiffer "voted-parameters-differ" Either:
            "the settings of this machine changed after it had approved a cluster"
            | "waits"
            | "put the settings back that `muster why` shows";
        BallotsUsedUp "ballots-used-up" Either:
            "a machine sent the highest possible attempt number, so no further attempt to create the cluster can start. Muster itself never sends it"
            | "changes nothing until you act or the cause is gone"
            | "find out which machine holds the token and is not yours; then [annul the \
               cluster](recovery.md#the-founder-is-gone)";
        Founding "founding" Muster:
            "the cluster is being created"
            | "continues"
            | "";
        CertificateChosen "certificate-chosen" Muster:
            "enough machines approved the same cluster"
            | "stores its birth certificate"
            | "";
        CertificateStored "certificate-stored" Muster:
            "this machine knows the cluster"
            | "never creates another one"
            | "";
        Founded "founded" Muster:
            "this machine's provisional cluster was chosen"
            | "changes k3s's configuration, so that k3s can only join from now on"
            | "";
        FoundingNever "founding-never" Either:
            r#"this machine may not create a cluster (`founding = "never"`), and no machine that answers knows one"#
            | "waits for one"
            | r#"only if there is no cluster: set `founding = "auto"`"#;
        VxlanPublic "vxlan-public" Person:
            "this machine has a public address, and `k3s.flannel-backend` is not set. The default, VXLAN, has [neither authentication nor encryption](security.md#the-pod-network)"
            | "neither creates a cluster nor joins one, but restores one. A member keeps running"
            | r#"for a new cluster, set `k3s.flannel-backend = "wireguard-native"` on every machine, and restart Muster. Only behind a firewall that admits UDP 8472 from the nodes alone, set it to `"vxlan"`: in a running cluster with `muster config set`"#;
        BackupsFound "backups-found" Either:
            "no machine that answers knows a cluster, and the [bucket](backups.md#after-the-loss-of-every-machine) has backups of one with this name and token"
            | "creates no new cluster; joins as soon as a machine of the old one answers"
            | "power on a machine of that cluster. Only if all of them are destroyed: `muster recover --from latest`";
        BackupsUnknown "backups-unknown" Either:
            "Muster cannot tell whether the bucket has backups of a lost cluster; `muster why` shows the cause"
            | "creates no cluster, and checks the bucket again every 20 seconds"
            | "fix the cause. Only if you want a new, empty cluster: `muster founding open`";
        ClusterInStore "cluster-in-store" Either:
            "the bucket has the [heartbeat](backups.md#without-a-person) of a cluster with this name and token, which may still run"
            | "creates no cluster; joins as soon as a machine of that one answers"
            | "fix the network. A separate cluster needs its own name or token. Only if that cluster is destroyed: `muster founding open`";
        ClusterRestored "cluster-restored" Muster:
            "all servers of this agent's cluster are gone, and other machines restored it [from a backup](backups.md#after-the-loss-of-every-machine)"
            | "joins the restored cluster; its pods keep running"
            | "";
        RestoringBackup "restoring-backup" Muster(Rollout):
            "this machine restores a lost cluster from a backup"
            | "continues"
            | "";
        RestoreFailed "restore-failed" Either:
            "this machine could not restore the backup; `muster why` shows the cause"
            | "tries again every 30 seconds. After four minutes another machine tries"
            | "fix the cause";
        RestoredElsewhere "restored-elsewhere" Either:
            "another machine restores this cluster, or has restored it"
            | "waits, and joins when that machine answers. With `backup.restore = \"latest\"`, takes over once the cloud reports it as terminated"
            | "fix the network between them. Only if that machine is destroyed: `muster recover --from latest`";
        TokenRetired "token-retired" Either:
            "the cluster's token was rotated, and this machine still has the old one. On a new machine, it usually comes from an outdated image or launch template"
            | "creates no cluster and joins none, also after a reboot. A member keeps running"
            | "write the new token into this machine's token file, and into the image or template. On a server or a spare, `muster token show` prints it, or `muster token worker` for a worker. Only if that cluster is destroyed, restore a saved backup, or create the next cluster with another token: `muster token new`";
        FoundingClosed "founding-closed" Either:
            "the token is too old to create a cluster, and no machine that answers knows one"
            | "creates no cluster; joins as soon as a machine of the cluster answers"
            | "power on a machine of the cluster. Only if the cluster is destroyed: `muster founding open`. See [how long a token can create a cluster](create.md#how-long-a-token-creates-clusters)";
        FoundingDateUnknown "founding-date-unknown" Either:
            "this machine's clock is wrong: its date is earlier than the creation of the token or of this Muster version, so Muster cannot tell whether the token may still create a cluster"
            | "creates no cluster until the clock is right"
            | "set the clock";
        FoundingOpened "founding-opened" Muster:
            "somebody allowed one new cluster with `muster founding open`"
            | "takes part in creating that cluster"
            | "";
        WaitingForCertificate "waiting-for-certificate" Muster:
            r#"this machine has `role = "agent"`, and there is no cluster yet"#
            | "joins when the servers have created it"
            | "";
        ApiAnswers "api-answers" Either:
            "a Kubernetes API answers at an address in `api.addresses`, but none of its machines responds to gossip"
            | "creates no cluster; joins when a machine of that cluster answers"
            | "if that cluster is yours: compare the token and `cluster` with its machines. If not: take the address out of `api.addresses`";
        GroupHasCluster "group-has-cluster" Either:
            "another machine in this cloud group does not respond to gossip, and it is a k3s server or [may be one](configuration.md#change-the-cluster-by-its-file). Or the cloud's API has never returned the group's machines"
            | "creates no cluster; joins when a machine of that cluster answers"
            | "compare `cluster`, the token and `gossip-port` with that machine, and open TCP port 6443. To create a cluster anyway: `muster founding open`";
        ApiUnknown "api-unknown" Either:
            "an address in `api.addresses` times out or does not resolve, as with a load balancer without servers, or a firewall that drops packets"
            | "asks again every few seconds. When all machines that `founders` lists are up and know no cluster, they create one without that answer"
            | "start the machines in `founders`. If it lists no addresses, and only if there is no cluster yet: add the line that `muster why` shows to the configuration of every machine";
        CertificateLost "certificate-lost" Either:
            "this machine was in a cluster, and its ledger has no record of it any more"
            | "changes nothing until you act or the cause is gone"
            | "restore the latest state of the state directory, not an older copy. Otherwise rejoin as a new node: `muster reset`";
        ForeignK3s "foreign-k3s" Either:
            "k3s was installed here without Muster, and it has data: a cluster may depend on it"
            | "waits, and changes none of it"
            | "adopt its cluster with `muster adopt`, or do not run Muster on this machine. Or move its workloads away first, and then remove that k3s with `k3s-uninstall.sh`";
        UnclaimedData "unclaimed-data" Either:
            "this machine has k3s server data, and Muster has no record of its cluster"
            | "waits, and changes none of it"
            | "a cluster may depend on the data, so restore the latest state of Muster's state directory, not an older copy. Only if nobody needs the data any more: `muster reset`";
        DataNotEmpty "data-not-empty" Muster:
            "this machine could create the cluster, and it has data of another one"
            | "lets another machine create it"
            | "nothing. Only if nobody needs the data any more: `muster reset`";
        DataUnknown "data-unknown" Either:
            "Muster cannot tell whether this machine has k3s data"
            | "creates and joins no cluster"
            | "fix the cause that `muster why` shows, such as permissions or a broken disk";
    }
    "An external database" STEPS {
        DatastoreSilent "datastore-silent" Person:
            "the external database does not answer, or refuses this machine; `muster why` shows the error"
            | "waits, and changes nothing"
            | "start the database, or correct `k3s.datastore` or the password file. Muster reads the file again by itself";
        DatastoreFounder "datastore-founder" Either:
            "only one machine can create the cluster in an external database, and another one is doing so"
            | "continues when that machine's cluster is ready, or when it gives up"
            | "start that machine. Only if it is destroyed: `muster founding open --yes`";
        DatastoreReplaced "datastore-replaced" Either:
            "the external database does not hold this machine's cluster: it was emptied, replaced, or restored from another cluster's backup"
            | "stops k3s on every server, so that no second cluster starts"
            | "put the right database back; the servers then start by themselves";
        DatastoreRestored "datastore-restored" Either:
            "the external database was restored to an earlier state of this cluster, and k3s still has the later one in memory"
            | "raises the database's revision counter and restarts k3s on every server, so that no watch misses a change"
            | "wait";
        DatastoreOtherToken "datastore-other-token" Either:
            "the external database holds a cluster with another token"
            | "creates no cluster there"
            | "compare `k3s.datastore` and the token with the other machines. A new cluster needs an empty database";
        DatastoreUnfit "datastore-unfit" Either:
            "k3s cannot use this external database; `muster why` says why"
            | "creates no cluster there; an existing cluster keeps running"
            | "change the database as `muster why` says; see [databases](databases.md#what-k3s-cannot-do-with-it)";
    }
    "Eras and two clusters" STEPS {
        EraAnnulled "era-annulled" Muster:
            "somebody annulled the creation of a cluster"
            | "moves that cluster's data aside, and takes part in a new one"
            | "";
        AnnulmentRefused "annulment-refused" Person:
            "a cluster that is still in use was replaced: it was restored from a backup on other machines, or its creation was annulled. There may be two clusters"
            | "changes nothing"
            | "run `muster founding show` on the machines to compare the clusters, and [keep one](recovery.md#two-clusters). After a restore, first read [what to do when the original returns](backups.md#if-the-original-returns)";
        AnnulledClusterLives "annulled-cluster-lives" Either:
            "somebody annulled the creation of a cluster, and another machine still uses that cluster"
            | "creates no cluster. A machine that never approved a cluster joins the old one"
            | "to join the old cluster with this machine: `muster reset`";
        AnnulmentUndone "annulment-undone" Muster:
            "an annulled cluster turned out to be in use"
            | "this machine, which holds no data, joins it"
            | "";
        DataInUse "data-in-use" Either:
            "this may be the only copy of the cluster's data"
            | "keeps it, until another server of the cluster is ready"
            | "start the other servers";
        AnnulmentUnproven "annulment-unproven" Either:
            "another machine reports that the cluster's creation was annulled, and this machine cannot check that"
            | "changes nothing"
            | "only if you know that it was annulled: [annul it](recovery.md#the-founder-is-gone) here as well";
        CertificateUnproven "certificate-unproven" Muster:
            "other machines report a cluster, and this one has not confirmed it yet. A new machine listens for 3 s. One that has approved a cluster waits until `founders` machines report the same cluster"
            | "creates no cluster meanwhile"
            | "if it lasts, start the other machines of that cluster. Or make this machine a new node: `muster reset`";
        CertificateDisputed "certificate-disputed" Person:
            "this machine is in no cluster, and the others report two different ones"
            | "joins neither, and creates none"
            | "run `muster founding show` on the other machines and decide which cluster stays. On each machine of the other cluster: `muster reset`";
        TwoClusters "two-clusters" Person:
            "two clusters exist with this name and token (split brain): they were created separately, or one was restored from a backup of the other"
            | "changes nothing, in either"
            | "run `muster founding show` on the machines, and [choose the cluster to keep](recovery.md#two-clusters). Data that only the other one has is lost. After a restore, run `muster fold --into NODE` on each machine of the other cluster. If they were created separately, set `seeds` there to machines that you keep, and run `muster reset --give-up-cluster --yes`";
        ProvisionalDiscarded "provisional-discarded" Muster:
            "the provisional cluster of this machine was not chosen"
            | "joins the chosen one"
            | "";
        Discarding "discarding" Muster:
            "k3s is being stopped, and its data is moved aside, not deleted"
            | "continues, also after a crash"
            | "nothing. `muster discarded` lists the data";
        DiscardFailed "discard-failed" Either:
            "data could not be moved aside, or old data or programs could not be deleted"
            | "retries within 5 minutes"
            | "fix the cause that `muster why` shows: the disk is not mounted, is read-only, or Muster has no access";
    }
    "Joining" STEPS {
        FounderSilent "founder-silent" Either:
            "the machine that created the cluster does not answer, and no other server is up"
            | "waits"
            | "start it. Only if it was destroyed before another machine joined: `muster founding annul`";
        FounderStarting "founder-starting" Muster:
            "the machine that created the cluster is starting"
            | "waits"
            | "";
        NoServerLive "no-server-live" Either:
            "no server of the cluster is healthy"
            | "waits for one"
            | "start a server. Only if all are destroyed: [go back to a backup](backups.md#after-the-loss-of-every-machine); with an [external database](databases.md), start a new machine";
        ForeignData "foreign-data" Either:
            "this machine has k3s data of a cluster that Muster has no record of"
            | "waits, and changes none of it"
            | "a cluster may depend on this data, so check whether `kubectl get nodes` on its servers lists this machine. Only if nobody needs the data any more: `muster reset`";
        AskingMembers "asking-members" Muster:
            "this machine asks a server who the other servers are, to choose its role"
            | "continues"
            | "";
        MembersUnknown "members-unknown" Muster:
            "no server could tell who the other servers are"
            | "asks again"
            | "";
        RoleAgent "role-agent" Muster:
            r#"`role = "agent"` is set"#
            | "the machine joins as an agent"
            | "";
        FirstServer "first-server" Muster:
            "this machine was chosen as one of the first servers"
            | "it joins as a server"
            | "";
        ServerVacancy "server-vacancy" Muster:
            "the cluster has fewer servers than `servers`"
            | "the machine joins as a server"
            | "";
        ServersFull "servers-full" Muster(Unlimited):
            "the cluster has as many servers as `servers`"
            | r#"the machine joins as an agent, even with `role = "server"`"#
            | "";
        MembersCall "members-call" Muster:
            "a server is missing, and this machine may take its place"
            | "starts to [gossip](create.md#large-groups), and becomes a server if it is the best candidate"
            | "";
        PlaceKept "place-kept" Muster(Healing):
            "a server is unreachable and may come back, so it is not replaced yet"
            | "waits. With an [external database](databases.md) it joins as an agent for now"
            | "";
        NameHeld "name-held" Either:
            "the cluster still has a Node or a member with this machine's name"
            | "a server deletes the old Node, or the password that k3s kept for the name, once the old machine is known to be gone"
            | "if both machines exist, give this one another name. If the old one is gone and this lasts: `kubectl delete node NAME`. If the old machine had [hostPath volumes](volumes.md#hostpath-volumes), read about them first, because their pods could start here with empty directories";
        JoinsSerialised "joins-serialised" Muster:
            "another server is joining, and etcd adds only one member at a time"
            | "waits"
            | "";
        ServerUnproven "server-unproven" Muster:
            "Muster has not verified yet that the server to join belongs to this cluster"
            | "asks again"
            | "";
        WrongCa "wrong-ca" Either:
            "the server that this machine should join belongs to another cluster"
            | "does not join it"
            | "run `muster founding show` on that server and here";
        K3sStarting "k3s-starting" Muster:
            "k3s is starting; `muster why` shows the one thing that is missing"
            | "waits; k3s tries again every few seconds"
            | "if it lasts: `journalctl -u k3s`, on an agent `-u k3s-agent`";
        NetworkPluginMissing "network-plugin-missing" Either:
            "k3s runs with `k3s.flannel-backend = \"none\"`, and no other CNI plugin is installed yet"
            | "waits for it, and asks for you after 10 minutes"
            | "if a manifest installs the plugin, look at its pods; otherwise install one. `kubectl` works on the servers";
        Joined "joined" Muster:
            "this machine has joined, and is healthy"
            | "keeps the machine healthy"
            | "";
        Serving "serving" Muster(Unlimited):
            "this machine is a working member. `muster health --all` judges the whole cluster"
            | ""
            | "";
    }
    "Healing" STEPS {
        ServerSilent "server-silent" Muster(Healing):
            "a server does not answer or is not ready, or its cloud terminated it seconds ago"
            | "waits for `healing.grace-s`, then replaces it"
            | "nothing; or start it";
        ServerRemoved "server-removed" Muster:
            "a server has not served for `healing.grace-s`, or its machine is gone for good"
            | "removes its etcd member, and keeps its Node. With an external database, it deletes the Node"
            | "";
        VolumesFreed "volumes-freed" Muster:
            "a machine is permanently gone, and Kubernetes still has its pods and volume attachments"
            | "frees them, so that its pods start on other machines"
            | "";
        VolumeLocal "volume-local" Either:
            "a PersistentVolumeClaim is bound to the local disk of a machine that its autoscaling group may replace"
            | "[does not let that machine go](clouds.md#local-volumes)"
            | "move the data to a volume of a CSI driver, or mark the claim as expendable";
        VolumeStranded "volume-stranded" Person:
            "the data of a local volume is missing, because its machine or its directory is gone"
            | "changes nothing"
            | "bring the machine back, or [restore the data on any node](volumes.md#restore-a-volume) and run `muster rebind` there. To start with an empty volume, [mark the claim as expendable](clouds.md#local-volumes)";
        MachineGone "machine-gone" Muster:
            "a machine is [gone](recovery.md#machines-that-are-gone), and still has a Node"
            | "deletes the Node"
            | "";
        PodRangesLow "pod-ranges-low" Person:
            "at least 80 % of the pod CIDR is allocated to Nodes. A Node without a range cannot start pods"
            | "deletes only the Nodes of machines that are [gone](recovery.md#machines-that-are-gone)"
            | "delete the Nodes that you no longer need, or set `healing.forget-agents-s`";
        Removing "removing" Muster(Healing):
            "a server's Node is being deleted"
            | "gives k3s a minute to remove the etcd member. Then it removes that member itself if it is dead, and other members whose machines are terminated"
            | "if it lasts: `kubectl get node NAME -o yaml` shows the finalizers that block it";
        NoSpare "no-spare" Either:
            "a server is dead or unhealthy, and no machine can take its place"
            | "keeps it as a member"
            | "[add a machine](create.md), for example with `muster invite`";
        RemovalRefused "removal-refused" Either:
            "a dead server cannot be removed: too few live servers would be left"
            | "waits"
            | "start one of the missing servers";
        MemberWithoutNode "member-without-node" Muster:
            "etcd lists a dead member that has no Node"
            | "removes it, if the other members allow it"
            | "nothing; if etcd has no address for it, [remove it by hand](recovery.md#a-dead-member-that-etcd-cannot-name)";
        NodeOfOldName "node-of-old-name" Either [Urgent]:
            "a machine was renamed, and Kubernetes still has the Node of its old name"
            | "keeps that Node: volumes may be bound to it"
            | "if no volume is bound to it: `kubectl delete node NAME`";
        ServersMissing "servers-missing" Either:
            "the cluster has fewer servers than `servers`, and no agent can become one"
            | "waits"
            | "[add a machine](create.md), for example with `muster invite`";
        ServerJoining "server-joining" Muster(Healing):
            "a new server is joining"
            | "waits for it, at most `healing.patience-s`"
            | "";
        SparePromoted "spare-promoted" Muster(Healing):
            "the cluster has fewer servers than `servers`, and an agent can become one"
            | "makes it a server. Its pods keep running"
            | "";
        Promoting "promoting" Muster(Healing):
            "an agent is becoming a server"
            | "changes nothing else meanwhile"
            | "";
        Promoted "promoted" Muster:
            "this agent was told to become a server"
            | "joins again as a server"
            | "";
        JoiningAgain "joining-again" Muster:
            "this agent's k3s data is gone from its disk"
            | "joins again"
            | "";
        ChangingRole "changing-role" Muster:
            "this agent is becoming a server, and k3s still runs as an agent"
            | "stops k3s first; the containers keep running"
            | "";
        OrderDone "order-done" Muster:
            "a promoted machine is now a healthy server"
            | "removes the promotion order from its Node"
            | "";
        CordonLeft "cordon-left" Muster:
            "a Node is still cordoned after a drain that was given up or interrupted"
            | "uncordons it"
            | "";
        SpareFailed "spare-failed" Either:
            "a promoted machine did not become a server in time"
            | "tries another machine"
            | "run `muster why` on that machine";
        ServerStartFailed "server-start-failed" Either:
            "this machine could not become a server in time"
            | "joins as an agent, and is not promoted for ten minutes"
            | "`muster log -v` has the cause";
        CertificateRenewal "certificate-renewal" Muster(Rollout):
            "k3s's certificates on this machine expire within 30 days"
            | "restarts k3s, which renews them; one server at a time"
            | "";
        CertificateExpired "certificate-expired" Either:
            "a certificate of k3s has expired while k3s ran, and this machine is not Ready"
            | "restarts k3s, which renews it. An agent first waits for a server"
            | "if it lasts, check the clock, then `systemctl restart k3s`, on an agent `k3s-agent`";
        EtcdDefragmentation "etcd-defragmentation" Muster(Rollout):
            "etcd's database file has reached 80 % of its quota, and much of it is unused space"
            | "defragments one server at a time. With three or more servers it restarts k3s for that"
            | "";
        K3sSettingsChanged "k3s-settings-changed" Either:
            "k3s has not been restarted since its settings were changed in Muster's configuration, in `registries.yaml`, or in your own k3s configuration files"
            | "restarts k3s, which applies them: one server at a time, then the agents. With one or two servers it leaves that to you"
            | "with one or two servers: `systemctl restart k3s`. The API is down for a few seconds";
        Paused "paused" Muster(Unlimited):
            "somebody ran `muster pause`"
            | "begins no replacement, planned restart or reboot until the time is over"
            | "nothing. To end the [pause](maintenance.md#pause-the-cluster) earlier: `muster resume`";
        RebootDue "reboot-due" Either:
            "`muster reboot` was run for this machine, or its operating system needs a reboot and `host.reboots` lets Muster do it"
            | "waits until all servers are healthy, no other machine reboots, and no package manager runs here"
            | "in a cluster that is meant to have one or two servers: reboot the servers yourself";
        RebootHeld "reboot-held" Either [Urgent]:
            "a machine needs a reboot, and cannot be drained: a PodDisruptionBudget protects a pod, or a pod has no controller"
            | "uncordons the node, and retries after 5 minutes, later once an hour"
            | "give the pod's workload a ready replica on another machine, or stop it for the reboot: see [blocked drains](maintenance.md#a-pod-blocks-the-drain)";
        WaitForOverdue "wait-for-overdue" Person [Urgent]:
            "`healing.wait-for` has not been met for `healing.wait-limit-s`"
            | "keeps planned restarts, reboots and removals waiting. Healing and rollbacks continue"
            | "repair the object that `muster why` names. If the entry is wrong, or you accept the risk, [change the setting](maintenance.md#wait-for-storage)";
        OtherToolStuck "other-tool-stuck" Person:
            "kured or system-upgrade-controller has been at work on the same node for 30 minutes"
            | "restarts no server, and reboots no machine"
            | "find out why [that tool](adopt.md#other-tools) does not finish. If it has given up, run the command that `muster why` shows";
        RebootOverdue "reboot-overdue" Person [Urgent]:
            "a machine has not come back from its reboot within `healing.grace-s`"
            | "reboots no other machine. Upgrades, settings changes and rotations no longer wait for the reboot"
            | "start it, and [find the cause](maintenance.md#a-machine-does-not-come-back) before the others reboot. Only if it is destroyed: `muster recover --destroyed NAME --yes`";
        Rebooting "rebooting" Muster(Healing):
            "a machine is being rebooted"
            | "drains the node, and uncordons it when it is back. No other machine reboots meanwhile"
            | "if it lasts, start that machine";
        SecretsKeyChanging "secrets-key-changing" Muster(Rollout):
            "somebody ran `muster secrets rotate`, or set `secrets-encryption` for a running cluster"
            | "runs the three stages of k3s's key rotation, with a rolling restart of the servers after each"
            | "if it lasts, look at the server that `muster why` shows";
        SecretsKeysDiffer "secrets-keys-differ" Person:
            "servers have different keys for Secrets, so one cannot read what another writes"
            | "restarts and replaces no server"
            | "do not restart or replace a server before you have read `muster why`. Then [repair the keys](secrets.md#servers-with-different-keys)";
        MusterUpgrade "muster-upgrade" Muster(Rollout):
            "somebody ran `muster upgrade muster`"
            | "downloads and tests the new binary: one server at a time, then the agents"
            | "if it lasts, look at the machine that `muster why` shows";
        MusterUpgradeHalted "muster-upgrade-halted" Either:
            "the new Muster exited, or was not ready within three minutes"
            | "rolls back to the old binary, and upgrades no other machine"
            | "find the cause: `journalctl -u muster`. Then `muster upgrade muster FILE` on a server";
        MusterUpgradeSkipped "muster-upgrade-skipped" Either [Remark]:
            "Muster's binary here belongs to a package or a read-only image, or the upgrade has no binary for this CPU architecture"
            | "leaves the binary as it is"
            | "upgrade Muster on this machine the way you installed it, for example with the package manager or a new image";
        Draining "draining" Muster(Healing):
            "a node is being drained before it reboots or leaves"
            | "waits while pods move, and gives up when none has moved for `healing.drain-s`"
            | "";
        HealWaitsForLearner "heal-waits-for-learner" Muster(Healing):
            "a new server is still an etcd learner, and is copying the database"
            | "changes nothing else meanwhile"
            | "if it lasts for ten minutes, run `muster why` on that machine";
        ServersSurplus "servers-surplus" Muster(Healing):
            "the cluster has more servers than `servers`"
            | "waits until all are healthy for 30 s"
            | "";
        SurplusDemoted "surplus-demoted" Muster(Healing):
            "the cluster has had more servers than `servers` for 30 s"
            | "demotes the least suitable server to an agent. Its pods keep running"
            | "";
        MembersDiffer "members-differ" Muster:
            "a live server is missing in this server's member list"
            | "checks again"
            | "";
        MembersSplit "members-split" Person:
            "for 30 s, a live server has reported that it is a voting etcd member, but it is not in this server's member list: the cluster may have split in two"
            | "reports `degraded`; removes, promotes and restarts nothing"
            | "run `muster status` on both sides and choose the one that stays. On each machine of the other side: `muster fold --into NODE`, which first shows what would be lost";
        MembersSplitTold "members-split-told" Person:
            "another server reports `members-split`"
            | "reports `degraded`; removes, promotes and restarts nothing"
            | "as for `members-split`";
        ServerGone "server-gone" Muster:
            "the server that this agent uses is gone"
            | "after 60 s uses another server; pods keep running"
            | "nothing";
        NoProgress "no-progress" Person:
            "a step or an obstacle has lasted too long (10 minutes for most, an hour for a planned operation without progress, or 6 hours for downloads and rolling changes), or the machine has moved its data aside three times without becoming Ready"
            | "keeps trying; between attempts to join it pauses for up to 10 minutes"
            | "fix the cause that `muster why` quotes. `muster log -v` and `journalctl -u k3s` have more";
        K3sStopped "k3s-stopped" Person:
            "k3s was stopped by hand, on this machine or on the one in the message"
            | "leaves it stopped until it is started or the machine reboots. No server is replaced for this"
            | "when you are done: `systemctl start k3s`, on an agent `k3s-agent`";
        DataReplaced "data-replaced" Person:
            "k3s's data directory was replaced or deleted while k3s was running. k3s still writes to the old files, and loses them when it restarts"
            | "plans no restart and no reboot here"
            | "do not restart k3s. Run `muster backup now`, then [save the data](maintenance.md#stop-k3s-for-maintenance)";
        MountMissing "mount-missing" Either:
            "k3s's data belongs on a file system that is not mounted"
            | "waits, and starts k3s when it is there. For a disk that has never held the data, it waits for two minutes"
            | "mount it. If it is gone for good, see [a disk that mounts late](operations.md#a-disk-that-mounts-late)";
        DataMissing "data-missing" Either:
            "this server's data is missing from its disk, and no other server is healthy"
            | "waits for the data, or for a server"
            | "mount the disk, or start another server";
        FilesDamaged "files-damaged" Either:
            "files that k3s can recreate or download again are [damaged](recovery.md#a-damaged-machine)"
            | "moves them aside, and starts k3s"
            | "if it lasts, do what `muster why` says";
        DataDamaged "data-damaged" Either:
            "this server's etcd data is [damaged](recovery.md#a-damaged-machine)"
            | "rejoins with an empty database, if the other servers have a quorum"
            | "if the other servers have no quorum, run the command that `muster why` shows";
        K3sHangs "k3s-hangs" Either:
            "k3s has not answered for two minutes"
            | "restarts it"
            | "if it lasts, read `journalctl -u k3s -u k3s-agent`";
        ServerUseless "server-useless" Either:
            "this server has been unhealthy for `healing.grace-s`, and its etcd member is not part of the quorum"
            | "keeps its data and its etcd membership until a spare can replace it"
            | "check the disk, and TCP 2379 and 2380 between the servers. Only if those work: `muster reset`";
        TaintWeakened "taint-weakened" Either [Remark]:
            "a configured taint would evict pods from this machine, or leave them with no node to run on"
            | "gives the taint a [weaker effect](node-pools.md#taints-and-running-pods), and applies the configured effect once that is safe"
            | "drain the node, or give the pods a toleration";
        NodeNotUpdated "node-not-updated" Either:
            "a Node lacks a label or taint of its [pool](node-pools.md), or a server cannot change it"
            | "one server sets labels and taints from the cluster's pools, and keeps trying"
            | "run `muster why` on the servers. If only this machine's file has the label or taint, set it with `muster config set`";
        PoolUnknown "pool-unknown" Either [Alert]:
            "this machine's `pool` is not one of the cluster's [node pools](node-pools.md)"
            | "keeps pods off a new Node, and removes the pool's labels and taints from an existing one"
            | "correct `pool` on this machine, or create the pool";
        DiskFailing "disk-failing" Person:
            "files on this machine were corrupted twice in a week, or the file system of k3s's data refuses writes"
            | "does not choose it as a server"
            | "replace the disk. Then: `muster retry --forget-repairs`";
        Rejoining "rejoining" Muster:
            "the cluster removed this machine while it was offline, or its address changed"
            | "moves its data aside, and joins as a new node"
            | "";
        RemovalUnverified "removal-unverified" Either:
            "the cluster may have removed this machine while it was offline, and no server can be asked"
            | "waits for a healthy server"
            | "start another server. After all servers were powered off, `muster why` shows the one that has the data";
        QuorumLost "quorum-lost" Person:
            "etcd has lost its quorum because too few servers are running, so the API rejects all changes. `muster why` lists the missing servers"
            | "changes nothing; running pods keep running"
            | "start the missing servers. Only if they are destroyed: `muster recover` on a remaining server";
        Leaving "leaving" Muster(Healing):
            "this machine was told to leave the cluster"
            | "drains the node, leaves, then stops k3s. An agent that reaches no server skips the first step after 30 s"
            | "";
        LeavingWaits "leaving-waits" Muster(Rollout):
            "this machine cannot leave yet: its replacement is not a voting etcd member yet, another server is leaving, the drain has not finished, its own k3s is starting, or the cloud's termination notice is less than 12 s old"
            | "waits"
            | "";
        FinalBackup "final-backup" Muster:
            "this is the last server, and its machine is being terminated"
            | "stops k3s, and puts a [final backup](backups.md#scaling-to-zero) into the bucket"
            | "";
        FinalBackupStored "final-backup-stored" Muster(Unlimited):
            "the last server has put its final backup into the bucket"
            | "keeps k3s stopped until the machine boots again, or its notice is withdrawn"
            | "";
        NoticesDoubted "notices-doubted" Either:
            "the cloud says that more than half of the machines, rounded up, will be terminated, which may be a false alarm"
            | "agents stay; servers leave only if a machine without a notice can keep the cluster"
            | "if it is true: `muster leave --yes` on the machines that will be terminated";
        WarmPool "warm-pool" Muster(Unlimited):
            "this machine is in the warm pool of its autoscaling group"
            | "prepares the host and fetches k3s. It joins when the group puts it in service"
            | "";
        GroupWaits "group-waits" Either(Healing):
            "this machine is Ready, but does not yet meet [the conditions for reporting that to its autoscaling group](clouds.md#arrived-and-may-go)"
            | "does not complete its launch lifecycle hook, so an instance refresh does not continue"
            | "if it cannot be a server, fix the image or the machine type. For workers, set `role = \"agent\"`";
        GroupUnanswered "group-unanswered" Either:
            "this machine cannot read or complete its group's lifecycle hooks, or approve Azure's notice"
            | "retries. The machine still leaves the cluster on a termination notice or a shutdown"
            | "add the [permission](discovery.md#least-privilege) that the message names";
        NodeDeleted "node-deleted" Muster:
            "somebody deleted this machine's Node while k3s runs"
            | "restarts k3s after a minute, which creates the Node again; pods keep running"
            | "nothing. To remove the machine: `muster leave`";
        StateFileUnreadable "state-file-unreadable" Person:
            "a file in the state directory is damaged, or the record of k3s's start is missing"
            | "keeps the file, and changes nothing that depends on it"
            | "put a good copy back, or follow the steps that `muster why` shows";
        RequestUnreadable "request-unreadable" Either:
            "the request file of `muster leave`, `founding annul`, `recover` or `fold` is damaged, or a newer version wrote it"
            | "a member keeps running; a machine that has left stays out"
            | "run the command again";
        LeaveRefused "leave-refused" Either [Urgent]:
            "this machine cannot leave safely: the cluster would lose its quorum, a local volume, or the only key to some Secrets; a PodDisruptionBudget blocks the drain; or no replacement has become a voting etcd member"
            | "stays, and tries again. A machine that is being terminated stays only [while it has time](clouds.md#pods-and-their-budgets)"
            | "`muster why` shows the cause. Depending on it, start another server, run `muster secrets repair`, or let the pod be evicted. `--ignore-budgets` deletes the pod; `muster leave --cancel` cancels the request";
        MachineRemoved "machine-removed" Muster(Unlimited):
            "`muster remove` has revoked this machine's identity"
            | "leaves the cluster, and stays out. The others give it no token, backup, setting or file"
            | "nothing. To let it return, run `muster remove NAME --cancel` on a server, and then `muster leave --cancel` here";
        LeftCluster "left-cluster" Muster(Unlimited):
            "this machine has left the cluster"
            | "stays out, also after a reboot"
            | "nothing. To join again: `muster leave --cancel`";
        Drilling "drilling" Muster:
            "k3s on this server is stopped for a [drill](operations.md#try-a-failure)"
            | "starts it when the drill has finished"
            | "nothing. To end it sooner: `systemctl restart muster`";
        DrillRefused "drill-refused" Either:
            "a drill would have stopped k3s here, and the other servers needed it"
            | "k3s keeps running"
            | "run `muster health --all`, fix what it names, then try again";
        MarkFailed "mark-failed" Muster:
            "this server could not write its identity on its Node"
            | "tries again"
            | "";
        FailoverFailed "failover-failed" Muster:
            "the fast failover could not remove a dead machine's pods from their Services"
            | "retries. Kubernetes does it after about a minute"
            | "";
        AddOnUnchanged "add-on-unchanged" Either:
            "the API server has rejected Muster's change to CoreDNS or Traefik"
            | "retries"
            | "allow the change, for example in your admission policy, or set `healing.spread-add-ons` to `off`";
        AddOnMisplaced "add-on-misplaced" Either:
            "a Helm job, local-path-provisioner or Traefik [runs on a worker](security.md#k3ss-add-ons), or waits because no server or spare takes it"
            | "keeps new pods off workers with an admission policy, and moves the earlier ones"
            | "follow `muster why`. The policy needs k3s v1.36, and a server or a spare with room for the pod";
        OrdersUnprotected "orders-unprotected" Either:
            "the admission policy `muster-node-protection` is not in force, so [orders on Nodes](security.md#orders-on-nodes) are ignored"
            | "a server writes the policy, and removes earlier orders"
            | "run `muster why` on a server. It needs k3s v1.30 and the admission plugin ValidatingAdmissionPolicy";
        RemedyFailed "remedy-failed" Muster:
            "a repair failed, or is no longer safe"
            | "checks the cluster again"
            | "";
    }
    "Adoption" STEPS {
        AdoptionWatching "adoption-watching" Either [Remark]:
            "another tool installed k3s here, or on the server in the message, and Muster has not taken it over"
            | "makes backups and reports. It heals nothing, and new machines wait"
            | "invite every machine, then run `muster adopt --take-over` on a server";
        Adopting "adopting" Muster(Rollout):
            "k3s is being taken over, or is moving from sqlite to etcd"
            | "restarts k3s once, in this machine's turn. If k3s does not work then, the old files are put back"
            | "nothing";
        AdoptionBlocked "adoption-blocked" Person [Urgent]:
            "k3s would not run as before with Muster's unit and settings"
            | "only monitors this machine. If it is a server, the takeover of the remaining machines waits"
            | "see [adopt.md](adopt.md#if-a-machine-is-not-taken-over)";
        AdoptionFailed "adoption-failed" Person [Urgent]:
            "k3s did not work after it was taken over, or its migration from SQLite was interrupted"
            | "has restored the old files. If this is a server, the takeover of the remaining machines waits"
            | "remove the cause, and run the command that `muster why` shows";
        GateWatchedEmpty "gate-watched-empty" Person:
            "a server that Muster only watches has no data, and k3s might create a new cluster"
            | "keeps k3s from starting"
            | "mount its disk. If the data is gone, give k3s a server and a token, and run `muster adopt --undo`";
        AdoptionRefused "adoption-refused" Person:
            "this machine's k3s belongs to another cluster than its token"
            | "waits, and leaves k3s alone"
            | "`muster adopt --undo`";
    }
    "Steps that failed" STEPS {
        K3sConfigurationFailed "k3s-configuration-failed" Either:
            "k3s's files or its unit could not be written"
            | "tries again"
            | "fix the cause that `muster why` shows: a full or read-only disk, or a key in `k3s.server-config` that is not allowed";
        K3sStartFailed "k3s-start-failed" Either:
            "systemd or OpenRC refused to start k3s"
            | "tries again"
            | "fix the cause that `muster why` shows";
        NodeRemovalRefused "node-removal-refused" Muster:
            "an old Node could not be deleted safely"
            | "asks again"
            | "";
        ForeignK3sConfig "foreign-k3s-config" Either:
            "a file in `config.yaml.d` sets a key that Muster manages"
            | "keeps running, and may refuse to start k3s"
            | "remove the key from that file";
        K3sConfigIgnored "k3s-config-ignored" Either [Remark]:
            "your own `config.yaml` for k3s has a key that Muster manages ([configuration](install.md#what-k3ss-own-documentation-names))"
            | "ignores the key"
            | "remove it from `/etc/rancher/k3s/config.user.yaml`, or use the setting that `muster why` shows";
        PodsOfOtherFamily "pods-of-other-family" Either:
            "this machine has an IPv6 address and the pods' network is IPv4, or the other way round. k3s does not start like that"
            | "creates no cluster"
            | "write the line that `muster why` shows into Muster's settings, on every machine";
        K3sConfigUnsettled "k3s-config-unsettled" Either:
            "your own k3s configuration files set a datastore or another cluster's server, or have flags in a place where Muster cannot preserve them"
            | "creates no cluster; joins an existing one"
            | "take the steps that `muster why` shows, on every machine";
        K3sFileOverrides "k3s-file-overrides" Person:
            "a file in `config.yaml.d` replaces one of Muster's settings, or its list of `tls-san` or `disable`"
            | "k3s runs with the file's value"
            | "to append to a list, write `+` after its key, as in `tls-san+`. Otherwise remove the value that you do not want";
        K3sChangeHeld "k3s-change-held" Person:
            "a flag of k3s was changed that [needs more than a restart](configuration.md#changing-a-flag-of-k3s)"
            | "keeps the old value"
            | "put the setting back, or follow the steps that `muster why` shows";
        K3sFileContradicts "k3s-file-contradicts" Person:
            "a file in `config.yaml.d` changes a flag that is immutable, or that needs more than a restart"
            | "does not restart k3s"
            | "undo the change before k3s restarts, or follow the steps that `muster why` shows";
        K3sFileUnreadable "k3s-file-unreadable" Person:
            "one of your files for k3s is not valid YAML, or cannot be read. `muster why` names the file and the line"
            | "does not restart k3s, which keeps running with its current settings"
            | "correct the file before k3s restarts. `muster config check` tests it";
        K3sTokenRotated "k3s-token-rotated" Either [Alert]:
            "`k3s token rotate` changed the servers' token, and Muster has the old one. k3s runs until its next start, and then fails"
            | "keeps running"
            | "do not restart k3s or a server. Follow the steps that `muster why` shows";
        K3sCaReplaced "k3s-ca-replaced" Either [Alert]:
            "`k3s certificate rotate-ca` installed a CA that the cluster's old CA has not signed. k3s runs until its next start, and then fails"
            | "keeps running. A CA that the old one has signed needs no action"
            | "do not restart k3s or a server. Put the old CA back, as `muster why` says";
        PodsByOtherInterface "pods-by-other-interface" Muster(Unlimited):
            "pod traffic uses another network interface than the one with the node's address, because an early version of Muster created the cluster"
            | "keeps running; new machines do the same"
            | "nothing, unless you want to [change it](upgrades.md#upgrade-muster)";
        K3sServiceForeign "k3s-service-foreign" Person:
            "another tool, such as k3s's install script, has installed a k3s service on this member. It is either for the other role (server or agent), or it has replaced Muster's service and has flags of its own"
            | "leaves a service of the other role alone and ignores it; writes its own service again and keeps a copy of the other"
            | "run the command that `muster why` shows. To upgrade k3s: `muster upgrade k3s`";
        K3sVariableIgnored "k3s-variable-ignored" Either [Remark]:
            "`/etc/default/k3s`, or another file that k3s's unit reads, sets a variable that Muster manages"
            | "ignores it"
            | "remove the line";
    }
    "Recovery and two clusters" STEPS {
        RecoveryRefused "recovery-refused" Either:
            "`muster recover` was not carried out: the cluster still has a quorum, another server has newer data, or unreachable servers are not accounted for"
            | "changes nothing; the request expires after 5 minutes"
            | "`muster why` shows the cause";
        RecoveryWaitsForGossip "recovery-waits-for-gossip" Muster:
            "Muster has just started, and does not know yet which servers are unreachable"
            | "continues after 15 s"
            | "";
        Recovering "recovering" Muster(Rollout):
            "this server recovers the cluster; `muster why` names the step"
            | "continues, also after a crash or a reboot"
            | "";
        RecoveryWaitsForFence "recovery-waits-for-fence" Either:
            "a live machine may still run a server of the cluster as it was before the recovery"
            | "waits until that machine has moved its data aside, or is off"
            | "run `muster why` on that machine. If it keeps its old data, power it off";
        RecoveryResetFailed "recovery-reset-failed" Muster:
            "k3s could not reset etcd to this one member; `muster why` shows the error"
            | "tries again every 30 s"
            | "if it lasts, read `recovery-N-M.log` in `/var/lib/muster`";
        RecoveryNotAlone "recovery-not-alone" Muster:
            "etcd still lists other servers after the reset"
            | "tries again, at most three times"
            | "if it lasts, read `recovery-N-M.log` in `/var/lib/muster`. No data was deleted";
        Recovered "recovered" Muster:
            "the recovery has finished: this server is the only etcd member, and is healthy"
            | "the other machines join one at a time"
            | "nothing. Remove the machines that will not return: `muster remove NAME`";
        RecoveryHeard "recovery-heard" Muster:
            "another server recovered the cluster"
            | "a server of the old cluster moves its data aside, and joins as a new node"
            | "";
        RecoveryUnproven "recovery-unproven" Either:
            "another machine reports a recovery that this machine cannot verify"
            | "keeps its data, and ignores the recovery"
            | "`muster why` shows both clusters, and the command that keeps one";
        RecoveryAgainstQuorum "recovery-against-quorum" Either:
            "another server was recovered, and this one still has a quorum: there are two clusters"
            | "waits, and changes nothing"
            | "choose one. `muster why` shows the command for each";
        RecoveryDisputed "recovery-disputed" Either:
            "this server was recovered, and others still run the old cluster: there are two clusters"
            | "keeps serving, and changes nothing"
            | "choose one. `muster why` shows the command for each";
        ClusterKept "cluster-kept" Either [Remark]:
            "an operator has chosen to keep this cluster instead of the recovered one"
            | "ignores that recovery"
            | "run `muster fold --into NODE` on the machines of the other cluster, where NODE is a server of this one";
        ServersRenumbered "servers-renumbered" Either:
            "most servers have new IP addresses, and etcd still expects the old ones"
            | "waits"
            | "give them their old addresses back. Or run the `muster recover` that `muster why` shows, on the server with the newest data";
        RecoveryRolledBack "recovery-rolled-back" Either:
            "this server once recovered the cluster, and its disk was since restored to a state from before that recovery"
            | "changes nothing until you act or the cause is gone"
            | "`muster reset`";
        TwoRecoveries "two-recoveries" Person:
            "two servers recovered the cluster separately, and both are running (split brain)"
            | "changes nothing until you act or the cause is gone"
            | "choose one, and run `muster fold --into NODE` on the machines of the other";
        FoldAsks "fold-asks" Muster:
            "this machine was told to move to another cluster, and asks a server there"
            | "continues"
            | "";
        Folding "folding" Either:
            "this machine moves to the other cluster"
            | "moves its data aside, and joins through the server that was named"
            | "if that server is down, start it, or choose another one with `muster fold --into`";
        FoldRefused "fold-refused" Either:
            "`muster fold` was not carried out: the other server is unreachable or unhealthy, has another birth certificate, or is already in the same cluster"
            | "changes nothing; the request expires after 5 minutes"
            | "`muster why` shows the cause";
    }
    "The gate" REFUSAL {
        GateRefused "gate-refused" Muster:
            "k3s was not allowed to start before, and the cause is gone; k3s starts again";
        GateNoConfig "gate-no-config" Muster:
            "k3s has no `config.yaml`";
        GateConfigUnreadable "gate-config-unreadable" Muster:
            "k3s's `config.yaml` cannot be read";
        GateDataDir "gate-data-dir" Muster:
            "k3s's `config.yaml` and Muster's configuration name different data directories";
        GateClusterReset "gate-cluster-reset" Muster:
            "k3s's `config.yaml` asks for a cluster-reset. Remove that. After a lost quorum use `muster recover`";
        GateArgument "gate-argument" Muster:
            "k3s's `config.yaml` has an argument for etcd or the API server that decides which cluster this is, such as `force-new-cluster`. Muster writes the file again before it starts k3s";
        GateDatastore "gate-datastore" Muster:
            "k3s's `config.yaml` names an external database, and also a server to join, or the disk has data of another kind of database";
        GateDatastoreUnseen "gate-datastore-unseen" Muster:
            "Muster has not checked the external database since this boot";
        GateTokenInConfig "gate-token-in-config" Muster:
            "k3s's `config.yaml` contains a token";
        GateForeignConfig "gate-foreign-config" Muster:
            "a file in `config.yaml.d` sets something that decides which cluster this is. Remove it";
        GateTokenMissing "gate-token-missing" Muster:
            "k3s's token is missing or cannot be read, and k3s might run alone";
        GateTokenNotPinned "gate-token-not-pinned" Muster:
            "k3s's token does not contain the hash of this cluster's CA";
        GateNoWord "gate-no-word" Muster:
            "Muster has not decided yet whether this machine creates or joins a cluster. Or the disk is a copy, or its data is being moved aside";
        GateLedgerUnreadable "gate-ledger-unreadable" Muster:
            "the ledger cannot be read, and nothing else shows that this data belongs to the cluster";
        GateAdopting "gate-adopting" Muster:
            "Muster is changing the files of an adopted k3s, or its move from sqlite broke off";
        GateFenced "gate-fenced" Muster:
            "the cluster was recovered without this server, or this server is still recovering it";
        GateOtherRole "gate-other-role" Muster:
            "the ledger gives this machine the other role: server or agent";
        GateAnnulled "gate-annulled" Muster:
            "somebody annulled the creation of this cluster";
        GateDataWithoutCertificate "gate-data-without-certificate" Muster:
            "Muster has no record of the cluster of this data. If k3s ran here without Muster, let it start: `systemctl edit k3s`, and write `[Service]` and `ExecCondition=`. Never do that on a copy of another machine's disk";
        GateDataOfUnknownCluster "gate-data-of-unknown-cluster" Muster:
            "Muster cannot tell which cluster this data belongs to";
        GateOtherCluster "gate-other-cluster" Muster:
            "the data belongs to another cluster";
        GateArmedAfterFounding "gate-armed-after-founding" Muster:
            "the cluster exists, this machine has no data, and k3s's `config.yaml` would create another one";
        GateNoServer "gate-no-server" Muster:
            "this machine has no data and no server to join: k3s would run alone";
        GateNotArmed "gate-not-armed" Muster:
            "this machine should create the cluster, but k3s's `config.yaml` is not set up for that";
        GateSqlite "gate-sqlite" Muster:
            "k3s has a single-server database (SQLite) here";
        GateTombstone "gate-tombstone" Muster:
            "the cluster has removed this server. It [joins again by itself](recovery.md) when a server answers";
    }
    "What k3s says" ERROR {
        K3sAnotherLearner "k3s-another-learner" Muster:
            "another server is joining, and etcd adds only one member at a time"
            | "nothing: k3s tries again by itself";
        K3sEtcdUnhealthy "k3s-etcd-unhealthy" Muster:
            "a server was just added to etcd, or one is down"
            | "nothing: k3s tries again by itself. If it lasts, look for a dead server in `kubectl get nodes`";
        K3sNotYetVoter "k3s-not-yet-voter" Muster:
            "the new server is copying the database"
            | "nothing; if it lasts for five minutes, look at the disk";
        K3sLearnerBehind "k3s-learner-behind" Muster:
            "the new server is still copying the database"
            | "nothing: it becomes a voter when it has caught up";
        K3sLearnerStalled "k3s-learner-stalled" Either:
            "a new server copied nothing for five minutes and was removed"
            | "open TCP 2379 and 2380 both ways, and check the clock and the disk. Then `muster reset`";
        K3sDuplicateName "k3s-duplicate-name" Either:
            "etcd still has a member with this machine's name: the machine was reinstalled, or two machines have one name"
            | "two machines: give each a name of its own. A reinstalled one: nothing, its old Node is deleted once the old machine is known to be gone";
        K3sNodePassword "k3s-node-password" Either:
            "the cluster knows a node of this name with another password: the machine was replaced or copied, or two machines have one name"
            | "two machines: give each a name of its own. A replaced one: nothing, its old Node is deleted once the old machine is known to be gone";
        K3sDuplicateAddress "k3s-duplicate-address" Either:
            "etcd has a member with this machine's address under another name"
            | "check that no two machines have this address. If the other machine is gone: `kubectl delete node NAME`, with its name";
        K3sMembersDiffer "k3s-members-differ" Either:
            "this server's database and the cluster disagree on who the members are"
            | "only if the other servers have a quorum without this one: `muster reset`";
        K3sMemberAddTimeout "k3s-member-add-timeout" Muster:
            "etcd's leader is slow, or only just enough servers are alive"
            | "nothing: k3s tries again by itself";
        K3sNoMemberList "k3s-no-member-list" Muster:
            "etcd does not run yet on the server that was asked"
            | "nothing: k3s tries again by itself";
        K3sJoinServerDown "k3s-join-server-down" Muster:
            "the server to join does not answer"
            | "nothing: k3s tries again every five seconds, and Muster names another server if this one stays down";
        K3sClusterUnreachable "k3s-cluster-unreachable" Muster:
            "the server to join does not answer this agent"
            | "nothing: k3s tries again every two seconds, and Muster names another server if this one stays down";
        K3sServerNotReady "k3s-server-not-ready" Muster:
            "the server to join is still starting"
            | "nothing: k3s tries again by itself";
        K3sFatal "k3s-fatal" Person:
            "k3s exited with an error"
            | "read `journalctl -u k3s`, on an agent `-u k3s-agent`. systemd starts k3s again every five seconds";
        K3sExits "k3s-exits" Person:
            "k3s keeps exiting"
            | "read `journalctl -u k3s`, on an agent `-u k3s-agent`, and run `muster doctor`. If it began with a change: `muster config undo`";
        K3sOtherCa "k3s-other-ca" Person:
            "the server that was asked belongs to another cluster, or its CA was changed"
            | "after `k3s certificate rotate-ca`: restart k3s on the servers that have not been restarted since, one after the other. Muster accepts the new CA if the old one has signed it. If this stays, run `muster why` on the servers";
        K3sOtherToken "k3s-other-token" Either:
            "the cluster's database was made with another token"
            | "do not restart the servers that still run. If somebody ran `k3s token rotate`: write the new token into a file on every server, set `k3s.token-file` to it, and run `systemctl restart muster`. Else put the old token back";
        K3sPasswordRefused "k3s-password-refused" Person:
            "the server does not accept this machine's token"
            | "compare the token and `cluster` on the machines";
        K3sNoBootstrapData "k3s-no-bootstrap-data" Either:
            "this server's database lacks the keys that all servers share. In most cases k3s was stopped during its first start here, for example by a power cut. The token is not the cause"
            | "start another server: k3s takes the keys from it. If there is none and this cluster had been in use: `muster recover --from latest`, which first shows what would be lost. Only if it was created just now: `muster reset`";
        K3sBootstrapDataTaken "k3s-bootstrap-data-taken" Muster:
            "another server was faster to create the cluster in the external database"
            | "nothing: k3s starts again by itself";
        K3sTwoBootstrapKeys "k3s-two-bootstrap-keys" Person:
            "somebody ran `k3s token rotate`, and it was interrupted"
            | "run the same `k3s token rotate` again";
        K3sConfigDiffers "k3s-config-differs" Person:
            "a setting that must be the same on all servers is not the same here"
            | "give this machine the same settings as the other servers";
        K3sFilesNewer "k3s-files-newer" Either:
            "certificates or keys on this server are newer than those in the cluster's database"
            | "compare `sha256sum /var/lib/rancher/k3s/server/tls/server-ca.crt` on all servers. If the others agree, move the files that k3s names away here, such as `mv FILE FILE.old`: k3s writes them again from the database";
        K3sReconcileSkipped "k3s-reconcile-skipped" Muster:
            "the other server is down, and this one starts from its own data"
            | "nothing";
        K3sRemoved "k3s-removed" Muster:
            "the cluster has removed this server"
            | "nothing: it joins again as a new node when a server answers";
        K3sTombstoneNoServer "k3s-tombstone-no-server" Muster:
            "the cluster has removed this server, and its configuration names no other server"
            | "nothing: it joins again as a new node when a server answers";
        K3sNotAMember "k3s-not-a-member" Either:
            "this server's address changed, or the cluster removed it"
            | "give it its old address back; otherwise it joins again as a new node when a server answers";
        K3sCertificateTime "k3s-certificate-time" Either:
            "the clock is more than an hour off, or a certificate of k3s has expired"
            | "set the clock. Muster renews an expired certificate, unless it is a CA: `muster doctor` names it";
        K3sClockUnset "k3s-clock-unset" Either:
            "the clock shows a day before 1980"
            | "set the clock: k3s starts by itself then";
        K3sNameNotInCertificate "k3s-name-not-in-certificate" Person:
            "the server's certificate does not have the address that was used"
            | "add the address to `k3s.tls-san` with `muster config set`";
        K3sNotEtcd "k3s-not-etcd" Person:
            "the server that was asked does not run etcd"
            | "leave that server as it is: it may hold the only copy of its data. Compare `k3s.datastore` on both machines";
        K3sApiLate "k3s-api-late" Muster:
            "the API did not start within 15 minutes: too few servers are up, or the disk is slow"
            | "nothing: k3s starts again, which is normal while other servers are off. Otherwise check TCP 2380 and 6443 to the other servers";
        K3sResetWithServer "k3s-reset-with-server" Person:
            "somebody started `k3s server --cluster-reset` with a server in the configuration"
            | "after a lost quorum use `muster recover`";
        K3sResetAgain "k3s-reset-again" Person:
            "`k3s server --cluster-reset` ran before, and k3s has not been started normally since"
            | "`systemctl start k3s`, then check with `muster status` that there is one server";
        K3sRestoreWithoutToken "k3s-restore-without-token" Person:
            "a snapshot is restored on a new machine, and the cluster's token is missing"
            | "give k3s the token of the cluster that the snapshot is from";
        K3sSnapshotMissing "k3s-snapshot-missing" Person:
            "k3s does not find the snapshot"
            | "use an absolute path and an unpacked snapshot";
        K3sNodeLabel "k3s-node-label" Person:
            "k3s refuses a label in the configuration: Kubernetes reserves its name"
            | "remove it from the configuration, and set it with `kubectl label node`";
        K3sAgentFlag "k3s-agent-flag" Person:
            "k3s does not start: `k3s.agent-config` has a key that only servers know"
            | "remove the key";
        K3sComponentArgument "k3s-component-argument" Person:
            "a component of k3s, such as the kubelet, rejects an argument from the configuration"
            | "correct the argument under `k3s.server-config` or `k3s.agent-config`. If you do so in a file of this machine, then run `systemctl restart muster`";
        K3sNoexec "k3s-noexec" Person:
            "k3s cannot run the binaries in its data directory: the file system is probably mounted with `noexec`"
            | "mount it without `noexec`. Only on a machine that was never in a cluster: set `k3s.data-dir` to another file system";
        K3sUnknownFlag "k3s-unknown-flag" Person:
            "this release of k3s ignores a key that it does not know"
            | "correct the key in `k3s.server-config`";
        K3sSnapshotter "k3s-snapshotter" Person:
            "containerd cannot use the file system that holds k3s's data"
            | r#"set `snapshotter = "native"` in `k3s.server-config` and `k3s.agent-config`. Or, only on a machine that was never in a cluster, set `k3s.data-dir` to a directory on ext4 or xfs"#;
        K3sKmsg "k3s-kmsg" Person:
            "this container has no `/dev/kmsg`, and the kubelet exits without it"
            | "give it to the container, and start the container again. For LXC, as in Proxmox, in the container's configuration on its host: `lxc.mount.entry: /dev/kmsg dev/kmsg none bind,create=file`";
        K3sUnprivileged "k3s-unprivileged" Person:
            "the kubelet exits, because this container may not read the kernel's log or set its sysctls"
            | "write `kubelet-arg+: [feature-gates=KubeletInUserNamespace=true]` into `/etc/rancher/k3s/config.yaml.d/container.yaml`, or use a privileged container. `muster plan` lists the sysctls for the machine outside";
        K3sIptables "k3s-iptables" Person:
            "k3s exited because iptables does not work with this kernel"
            | "install the kernel's extra modules. If the error names `nf_tables`, you can instead switch to `iptables-legacy`. On Debian and Ubuntu: `update-alternatives --set iptables /usr/sbin/iptables-legacy`, and the same for `ip6tables`";
        K3sProxy "k3s-proxy" Person:
            "k3s connects to etcd on the other servers through an HTTP proxy, which refuses the connection"
            | "on every machine, add the network of the nodes, such as `10.0.0.0/24`, to `NO_PROXY` where `HTTPS_PROXY` is set: in `/etc/default/k3s`, or in the environment of all services. Then run `systemctl restart k3s` there";
        K3sCgroups "k3s-cgroups" Person:
            "the kernel does not give k3s a cgroup controller that it needs"
            | "add `cgroup_memory=1 cgroup_enable=memory` to the kernel's command line, then reboot. `muster doctor` says more";
        K3sNoRoute "k3s-no-route" Person:
            "the CNI plugin found no interface to use"
            | "add a default route, or set `interface`";
        K3sEtcdAlarm "k3s-etcd-alarm" Person:
            "etcd raised an alarm: its database is full, or data is damaged"
            | "if k3s says `NOSPACE` or `space exceeded`, Muster frees what it can. If that is not enough: `docs/troubleshooting.md#a-full-database`. If it says `CORRUPT`, `muster health --all` on another server names the damaged one";
        K3sSlowDisk "k3s-slow-disk" Person:
            "the disk is too slow for etcd"
            | "move `/var/lib/rancher` to a faster disk";
        K3sBootstrapLocked "k3s-bootstrap-locked" Muster:
            "another server is creating the cluster in the external database"
            | "nothing: k3s waits for that server";
        K3sAgentNewer "k3s-agent-newer" Person:
            "this agent has a newer k3s than the servers"
            | "upgrade the servers first";
        K3sNotHttps "k3s-not-https" Person:
            "the server's address in k3s's configuration does not begin with `https://`"
            | "correct `server` there";
        K3sOtherK3sUnits "k3s-other-k3s-units" Person:
            "another service of k3s is installed here, which Muster did not install"
            | "do not remove it until you know who uses it: a cluster may depend on it. `systemctl cat k3s k3s-agent` shows both";
        K3sPortTaken "k3s-port-taken" Person:
            "another process uses a port that k3s needs"
            | "`ss -ltnp` shows the process. If it is a k3s, do not stop it: a cluster may depend on it. Move any other process to another port; k3s then starts by itself";
        K3sEtcdLogBehind "k3s-etcd-log-behind" Either:
            "this server's etcd log lacks entries that it had acknowledged, because its data was restored to an earlier state"
            | "keep the other servers running: the machine then rejoins with an empty database";
        K3sContainerdTemplate "k3s-containerd-template" Person:
            "the template for containerd's configuration does not fit this release of k3s"
            | "move `config.toml.tmpl` or `config-v3.toml.tmpl` out of `agent/etc/containerd` in k3s's data directory, `/var/lib/rancher/k3s` by default. k3s then starts by itself";
        K3sDiskFull "k3s-disk-full" Person:
            "a file system is full"
            | "free some space; k3s then continues by itself";
    }
    "The cluster's health" STEPS {
        AgentSilent "agent-silent" Either:
            "an agent does not answer"
            | "keeps its Node, and reports this for a day"
            | "start it. Only if it is destroyed: `muster recover --destroyed NAME --yes` on a server, which [lets its pods start elsewhere](recovery.md#programs-of-a-dead-machine)";
        VolumesHeld "volumes-held" Either:
            "an unreachable server was replaced, and its pods still have volumes attached"
            | "keeps its Node, because the machine may still write to them"
            | "start it. Only if it is destroyed: `muster recover --destroyed NAME --yes` on a server";
        NodeNotReady "node-not-ready" Either:
            "Kubernetes reports that a Node is not Ready: at once if its machine answers, and otherwise after 2 minutes"
            | "restarts k3s where that helps"
            | "start that machine, or run `muster why` there, and `kubectl describe node NAME`. Only if it is destroyed: `muster recover --destroyed NAME --yes` on a server";
        OperationPending "operation-pending" Muster(Rollout) [Progress]:
            "a reboot, an upgrade, a settings change or a rotation has not finished"
            | "takes one machine at a time, and reports `no-progress` after an hour without a change"
            | "";
        JoinRefused "join-refused" Person:
            "a machine has kept asking to join with a retired token for 2 minutes"
            | "refuses it, and forgets it a minute after its last attempt"
            | "[give it the current token](secrets.md#if-a-machine-reports-token-retired), and update the user-data or image that it comes from. If it must not join, switch it off or block its address";
        CheckFailed "check-failed" Either [Alert]:
            "for 2 minutes, Muster has been unable to read the Nodes, the volumes or the state of the manifests, or to write to the disk of k3s's data"
            | "keeps trying, and does not call the cluster healthy meanwhile"
            | "fix the cause that the message quotes";
        ApiNotReady "api-not-ready" Muster:
            "a server's API takes no requests: k3s is starting or stopping"
            | "sends connections to the other servers"
            | "if it lasts, run `muster why` on that machine";
        MachineWaits "machine-waits" Either:
            "another machine is not healthy; the message includes the rule that it reports"
            | "what that rule says"
            | "run `muster why` on that machine";
        FloatingAddressFree "floating-address-free" Muster:
            "no server holds the API's [floating address](api-address.md) (virtual IP)"
            | "a server takes it within seconds"
            | "if it lasts, run `muster why` on the servers";
        ServersEven "servers-even" Either:
            "`servers` is an even number, which survives no more failures than one server less"
            | "nothing"
            | "set an odd number: `muster config set servers 3`";
        ServersInOneZone "servers-in-one-zone" Either:
            "all servers are in one zone, and other zones have machines"
            | "spreads the servers when one is replaced"
            | "run `muster leave --yes` on one server. When a machine in another zone has replaced it: `muster leave --cancel` there";
        BackupMissing "backup-missing" Either:
            "there is no [backup](backups.md)"
            | "tries again every 5 minutes"
            | "run `muster backup now` on a server, which reports the cause";
        BackupLate "backup-late" Either:
            "the newest backup is older than three times `backup.every-min`"
            | "tries again every 5 minutes"
            | "run `muster backup now` on a server, which reports the cause";
        BackupOnOneMachine "backup-on-one-machine" Either:
            "only one machine has the newest backup"
            | "tries again every 5 minutes"
            | "open TCP 7846 between the machines, set `backup.bucket`, or [save a file](backups.md#keep-a-backup-elsewhere)";
        BackupUntried "backup-untried" Either:
            "no backup has been [tested](backups.md#drills) for 15 days"
            | "tests one every week"
            | "`muster backup drill latest`";
        DatastoreBackupOld "datastore-backup-old" Either:
            "nobody has reported a recent [backup of the external database](databases.md#backups)"
            | "nothing: only the database's own tools can make one"
            | "back the database up, and end that job with `muster backup note`. If its provider makes backups: set `k3s.datastore.backup-within-h = 0`";
        EtcdFull "etcd-full" Either:
            "etcd's database has reached its quota, 2 GiB by default, so the API rejects all writes"
            | "compacts etcd, defragments one server at a time, and clears the alarm"
            | "if the data itself is too large, delete objects or [raise the limit](#a-full-database)";
        EtcdNearlyFull "etcd-nearly-full" Either:
            "etcd's database has reached 80 % of its quota"
            | "compacts etcd, and defragments one server at a time"
            | "if the data itself is too large, delete objects or [raise the limit](#a-full-database)";
        EtcdDamaged "etcd-damaged" Either:
            "etcd reports damaged data on one server"
            | "keeps everything as it is"
            | "only while all other servers are healthy, run `muster reset` on the server in the message. Do not run it on any other";
        EtcdDiskSlow "etcd-disk-slow" Either:
            "the 99th percentile of etcd's disk write latency is above `host.max-fsync-ms`"
            | "reports it"
            | "move `/var/lib/rancher` to a faster disk";
        CertificateEnds "certificate-ends" Either:
            "a certificate of k3s expires within 15 days, or has expired"
            | "renews certificates 30 days before they expire, one server at a time"
            | "`systemctl restart k3s`, on an agent `k3s-agent`";
        CaEnds "ca-ends" Either:
            "a CA of k3s expires within a year, or has expired. The cluster stops without it"
            | "reports it. A restart does not renew a CA"
            | "[renew the CAs](ageing.md#renew-the-cas)";
        SystemPodsMissing "system-pods-missing" Either:
            "a workload in `kube-system` has lacked pods for 5 minutes, or a HelmChart has not installed for as long"
            | "nothing: Kubernetes starts them"
            | "`kubectl describe` or `kubectl logs`, as `muster health --all` advises";
        PodStuckTerminating "pod-stuck-terminating" Either:
            "a deleted pod is still on this machine 5 minutes after its grace period. A StatefulSet starts no replacement meanwhile"
            | "nothing: the kubelet keeps trying"
            | "check whether one of the pod's volumes hangs, such as an NFS share. If nothing frees it, reboot the machine";
        KubernetesIdle "kubernetes-idle" Either:
            "kube-scheduler or kube-controller-manager has stopped working"
            | "nothing"
            | "`kubectl -n kube-system delete lease NAME`, with the name that `muster why` gives. That is safe: a server that works takes the lease again. If none does, restart k3s on the servers, one after the other";
        K3sVersionsApart "k3s-versions-apart" Either:
            "two machines have releases of k3s that do not work together"
            | "nothing"
            | "set the same `k3s.version` on every machine, and upgrade the servers first";
    }
    "What stops nothing" STEPS {
        TaskFailed "task-failed" Person:
            "a background task of Muster has crashed because of a bug"
            | "starts healing, backups and gossip again, and reports it for a day"
            | "report the bug, with `journalctl -u muster`. Then run `systemctl restart muster`";
        DecisionLogUnwritable "decision-log-unwritable" Either [Alert]:
            "a decision could not be written to the [decision log](monitoring.md#the-decision-log)"
            | "keeps running, and notes the gap later"
            | "make room on the disk, or make it writable";
        UnitOfAnotherVersion "unit-of-another-version" Either [Alert]:
            "`/etc/systemd/system/muster.service` is from another version of Muster"
            | "keeps running"
            | "`muster up`. If a package brought its own unit: delete this one, and restart `muster`";
        K3sSourcesStale "k3s-sources-stale" Either [Alert]:
            "none of `k3s.sources` has the running k3s. An automatic restore needs it after the loss of all machines"
            | "keeps running, and checks again every 10 minutes"
            | "put the release into one of the sources, on the servers and in your image";
        ApiCertificateLarge "api-certificate-large" Either:
            "the API's certificate has SANs for hundreds of former servers. Clients reject it when it grows too large"
            | "reports it"
            | "[replace the API's certificate](ageing.md#replace-the-apis-certificate)";
        UpgradePlans "upgrade-plans" Either:
            "system-upgrade-controller has plans, and could restart a server while Muster restarts another one"
            | "reports it"
            | "delete them. If Rancher writes them, switch off its version management for this cluster";
        OutOfMemory "out-of-memory" Either:
            "in the last day, a process was OOM-killed or k3s died because [memory](host.md#memory) ran out"
            | "reports it"
            | "give pods a memory limit, or use a larger machine. `muster doctor` shows whether memory is reserved for k3s";
        SeedsGone "seeds-gone" Either [Alert]:
            "no machine has had the address of a listed founder or seed for an hour, and no other discovery is set. A new machine with this configuration cannot find the cluster"
            | "keeps running: members remember each other"
            | "add a current server or a DNS name to `seeds`, in your image or user-data and with `muster config set`";
        DiscardedData "discarded-data" Either [Alert]:
            "data that was moved aside takes more than 1 GiB, and more than the database in use"
            | "keeps running"
            | "`muster discarded` lists the data. `muster discarded --remove --yes` deletes all but the newest";
        FloatingAddressTaken "floating-address-taken" Either [Alert]:
            "another machine already uses the API's [floating address](api-address.md); `muster why` shows its MAC address. Or [another program](adopt.md#other-tools) has put it on this machine"
            | "keeps checking, and takes the address when it is free"
            | "if that is a server whose Muster is stopped, start Muster there. Otherwise take the address from that machine, or set another one with `muster config set`";
        FloatingAddressOutside "floating-address-outside" Person:
            "the API's [floating address](api-address.md) is in none of this machine's subnets"
            | "keeps running, and holds the address"
            | "set a free address in the machines' network. If your router does deliver this one, add its URL to `api.addresses`";
        FloatingAddressUnreachable "floating-address-unreachable" Person [Alert]:
            "a node holds the API's [floating address](api-address.md#managed-networks), but other machines cannot connect to it"
            | "has tried the other servers, and tries them again at growing intervals"
            | "allow the address on every server's port, in the hypervisor and in the switch";
        FloatingAddressFailed "floating-address-failed" Either [Alert]:
            "this server cannot take the API's [floating address](api-address.md); `muster why` shows the cause"
            | "keeps running; another server may hold the address"
            | "use an address in the network of the nodes. If the unit is from another version: `muster up`";
        BalancerPortTaken "balancer-port-taken" Either [Alert]:
            "another process uses TCP 6443 on a [balancer](api-address.md)"
            | "tries again every second. Until then this machine does not forward to the API"
            | "`ss -ltnp` shows the process. If it is a k3s, do not stop it: a cluster may depend on it. Move any other process to another port";
        BalancerFileKept "balancer-file-kept" Either [Alert]:
            "HAProxy or Keepalived on a [balancer](api-address.md) has a configuration that Muster did not write, and that is in use for another service"
            | "leaves it alone"
            | r#"move what it serves to another machine, and remove the file. Or set `balancer.engine = "muster"`, and stop that program"#;
        BalancerProgramFailed "balancer-program-failed" Either [Alert]:
            "HAProxy or Keepalived is not installed, or does not start or stop; `muster why` shows the cause"
            | "tries again every 10 seconds"
            | "fix the cause. `journalctl -u haproxy` and `-u keepalived` say more";
        BalancerRunsK3s "balancer-runs-k3s" Either:
            r#"`role = "balancer"` was set on a machine that runs k3s"#
            | "keeps running k3s"
            | "`muster leave --yes`. When the machine has left: `muster leave --cancel`, and it returns as a balancer";
        BackupFailed "backup-failed" Either [Alert]:
            "this machine could not make or copy a [backup](backups.md); `muster why` shows the cause"
            | "tries again every 5 minutes; another server makes one meanwhile"
            | "make room on the disk, and open TCP 7846 between the machines";
        BackupNotStored "backup-not-stored" Either [Alert]:
            "the [bucket](backups.md#a-store) refuses backups, or lacks the newest one; `muster why` quotes the bucket's answer"
            | "tries again every 5 minutes; other machines have copies"
            | "`muster backup check` reports what is wrong with the bucket or the credentials";
        StoreLimited "store-limited" Either [Alert]:
            "the [bucket](backups.md#check-the-store) takes backups, but lacks something that a restore needs"
            | "checks it again within 5 minutes"
            | "`muster backup check` reports what is wrong with the bucket or the credentials";
        StoreShared "store-shared" Person:
            "this cluster's folder in the [bucket](backups.md#who-owns-a-folder) belongs to another cluster with the same name and token"
            | "writes no heartbeat there. A restored copy stores no backups there, either"
            | "set another folder in `backup.bucket`. Only if the other cluster is destroyed: delete the object `alive` in the folder";
        StoreMoved "store-moved" Either:
            "the cluster [stores its backups](backups.md#move-the-store) in another location than the one in this server's configuration files"
            | "records the move in the old location, so that new machines do not restore an outdated backup from there"
            | "put the new location into the configuration of new machines";
        StoreWriteOnly "store-write-only" Either:
            "the credentials may not read or list the [bucket](backups.md#check-the-store), so a restore with them would fail"
            | "stores backups, and checks the bucket again after a day"
            | "keep other credentials for a restore outside the cluster";
        InstanceUnknown "instance-unknown" Either:
            "this server cannot put its instance ID into the [heartbeat](backups.md#without-a-person), so the cloud cannot be asked whether it was terminated"
            | "asks the metadata service again. Until it answers, a lost quorum or cluster is not recovered automatically"
            | "fix the cause that `muster why` shows";
        DrillFailed "drill-failed" Either [Alert]:
            "a backup could not be restored in a [test](backups.md#drills)"
            | "tries another one tomorrow"
            | "`muster backup now`, then `muster backup drill latest`. If that fails, too: `journalctl -u muster-drill`";
        BackupNotShared "backup-not-shared" Either [Alert]:
            "another process, or k3s itself, uses the port on which backups are copied"
            | "tries again every 10 seconds"
            | "set `gossip-port` to another number on all machines within a few minutes. Where another process has TCP 7846, stop that one instead; never stop k3s for it";
        MonitorNotReached "monitor-not-reached" Either [Alert]:
            "this server cannot report to the [monitor](monitoring.md#alerts-without-prometheus)"
            | "tries again every minute"
            | "check the URL in `monitor-url-file`, and that the servers reach it";
        MetricsNotServed "metrics-not-served" Either [Alert]:
            "the address of the [metrics](monitoring.md#metrics) cannot be used"
            | "tries again every 10 seconds"
            | "free the port, or set `metrics-listen`";
    }
}
