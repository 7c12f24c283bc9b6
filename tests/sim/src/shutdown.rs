//! Servers in a cloud that end in order, their final backups, and the check that those have the clients' writes.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::{Observed, Readings};
use muster_core::ledger::Data;
use muster_core::types::{Instant, Known};
use muster_policies::backups::final_backup::{self, Stage};
use muster_policies::backups::{Backups, FinalBackupSeen, FinalStep};
use muster_policies::local_volumes::LocalVolumes;

use crate::control::Control;
use crate::features::view_of;
use crate::machine::Crash;
use crate::world::World;

/// How long `muster-leave.service` delays a power-off.
const POWER_OFF_PERIOD: Duration = Duration::from_secs(220);
const OFF_PERIOD: Duration = Duration::from_secs(90);

/// One agent's work on the backups of its end.
#[derive(Debug, Default)]
pub struct FinalBackup {
    stage: Option<Stage>,
    seen: FinalBackupSeen,
    /// Whether the agent lets its machine end as the last server.
    is_stored: bool,
}

impl World {
    /// Adds the readings of a machine that may end, and the faults of the controls.
    pub fn read_shutdown(&self, number: u8, readings: &mut Readings) {
        let is_blind = self.control == Control::OnlyLastServerStores && readings.record.voters.len() > 1;
        if let Some(backups) = &mut readings.features.get_mut::<Backups>().local
            && !is_blind
        {
            backups.final_backup =
                Some(self.machines[usize::from(number) - 1].healer.final_backup.seen.clone());
        }

        if self.cloud.as_ref().is_some_and(|cloud| cloud.with_volume.contains(&number)) {
            readings.features.get_mut::<LocalVolumes>().claims_on_own_node =
                Known::Yes(vec!["shop/data".to_owned()]);
            readings.discovery.group.has_lifecycle = self.control != Control::KeptServerStops;
        }

        let requests = &mut readings.heal.requests;
        match self.control {
            Control::PauseHoldsSuccessor if readings.record.pause.is_some() && requests.notice.is_some() => {
                requests.leave = requests.notice.take().map(LeaveRequest::new);
            }
            Control::PowerOffIsEnd if requests.leave.is_some() => {
                requests.notice = Some("it powers off".to_owned())
            }
            _ => {}
        }
    }

    /// As in the agent, a backup from an earlier stage does not count.
    pub fn follow_final_backup(&mut self, number: u8, seen: &Observed) {
        let stage = Stage::of(view_of(seen));
        let work = &mut self.machine(number).healer.final_backup;
        if !stage.zip(work.stage).is_some_and(|(stage, earlier)| stage.can_reuse_backup_of(earlier)) {
            *work = FinalBackup { stage, ..FinalBackup::default() };
        }
        work.is_stored = final_backup::is_stored(view_of(seen));
    }

    pub fn continue_final_backup(&mut self, number: u8, step: FinalStep) -> Outcome {
        if step == FinalStep::StopK3s {
            let machine = self.machine(number);
            machine.k3s = None;
            machine.k3s_again = None;
            return Outcome::Done;
        }

        let is_readable = step == FinalStep::StoreDatabase || self.api(number).is_some();
        if is_readable && self.reaches_store(number) && self.back_up_on(number, Duration::ZERO).is_some() {
            let work = &mut self.machine(number).healer.final_backup;
            work.seen.has_snapshot = true;
            work.seen.has_database = work.stage == Some(Stage::Stopped);
        }
        Outcome::Begun
    }

    /// Powers servers off as their systems would: each one once it may go, or when its time is over.
    pub fn shut_down(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.say(*number, || "shuts down".to_owned());
            self.machine(*number).healer.leave = Some(LeaveRequest::unattended("it powers off"));
        }

        let deadline = self.now + POWER_OFF_PERIOD;
        let mut running = numbers.to_vec();
        while !running.is_empty() && self.violation.is_none() {
            self.pass(Duration::from_millis(500));
            let is_late = self.now >= deadline;
            running.retain(|number| {
                let machine = self.machine(*number);
                let is_over =
                    is_late || machine.record.data == Data::None || machine.healer.final_backup.is_stored;
                if is_over {
                    self.power_off(*number, deadline + OFF_PERIOD);
                }
                !is_over
            });
        }
    }

    fn power_off(&mut self, number: u8, back: Instant) {
        let is_stored = self.machine(number).healer.final_backup.is_stored;
        if is_stored && self.find_stored_writes() < self.count_writes(&[number]) {
            self.broken(|| format!("node{number} ends as the last server, and the store lacks writes"));
        }

        self.stop(number, Crash::Power);
        let machine = self.machine(number);
        machine.healer.leave = None;
        machine.back = back;
    }

    /// Ends the servers of a cluster without a spare. The store must get every write from before that.
    pub fn scale_to_zero(&mut self, servers: &[u8]) {
        let acknowledged = self.count_writes(servers);
        self.shut_down(servers);

        if self.find_stored_writes() < acknowledged {
            self.broken(|| "all servers have ended in order, and the store lacks earlier writes".to_owned());
        }
        servers.iter().for_each(|number| self.destroy(*number));
    }

    /// The writes that all of these servers have.
    fn count_writes(&self, servers: &[u8]) -> u64 {
        servers
            .iter()
            .filter_map(|number| self.log_end(*number))
            .map(|end| end.index)
            .min()
            .unwrap_or_default()
    }

    fn find_stored_writes(&mut self) -> u64 {
        let stored = self.bucket().backups.iter().filter(|one| one.is_stored && !one.is_damaged);
        stored.map(|one| one.info.version.revision).max().unwrap_or_default()
    }
}
