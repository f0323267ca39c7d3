//! Faults that are injected while the clients run. Each fault lasts until the clients have completed a given number of
//! operations despite it, and is then healed.

use super::history::{Operation, Outcome};
use super::load::{Client, Recorder};
use super::test_cluster::TestCluster;
use super::{ApiClient, CACHED_OUTCOMES, NO_HEADERS, runtime};
use crate::harness::clock::{Clock, YEAR_SECONDS};
use crate::harness::control_group::{copy_disk, wait_group_problems};
use crate::harness::netns::Net;
use crate::harness::process::{WAIT_TIMEOUT, wait_for};
use crate::harness::rng::SeededRng;
use crate::harness::small_disk::SmallDisk;
use rustix::process::Signal;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// After this long without hearing from its peers, a node resends its pending requests.
const RESEND_TIMEOUT: Duration = Duration::from_secs(4);

/// A failure that the linearizability test injects into the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills the leader with SIGKILL, then restarts it.
    KillLeader,
    /// Suspends the leader with SIGSTOP until another node leads, then resumes it.
    SuspendLeader,
    /// Drops all packets to and from the leader.
    IsolateLeader,
    /// Drops the packets that the leader sends.
    DropLeaderOutbound,
    /// Drops the packets sent to the leader.
    DropLeaderInbound,
    /// Partitions the leader and one follower from the majority.
    Split,
    /// Cuts the link between the leader and one follower. All other nodes still reach both.
    Bridge,
    /// Drops the packets sent to one follower, so that it resends writes that were applied long ago.
    DropFollowerInbound,
    /// Changes the desired number of voters.
    SetVoters(usize),
    /// Wipes a follower's data directory, restarts it under a new id, and removes the old id.
    ReplaceFollower,
    /// Restarts a follower from an earlier copy of its data directory.
    RevertFollower,
    /// Starts a second process on a copy of a follower's data directory.
    CloneFollower,
    /// Makes a follower leave the cluster, and then starts it again.
    LeaveFollower,
    /// Sets the leader's clock a year ahead.
    ShiftLeaderClock,
    /// Kills all nodes with SIGKILL, then restarts them.
    KillAll,
    /// Fills the leader's disk, first almost and then completely, and frees the space again.
    FullDisk,
}

impl Fault {
    /// Returns whether the fault needs a network namespace or a file system per node.
    pub(crate) const fn needs_root(self) -> bool {
        matches!(
            self,
            Self::IsolateLeader
                | Self::DropLeaderOutbound
                | Self::DropLeaderInbound
                | Self::Split
                | Self::Bridge
                | Self::DropFollowerInbound
                | Self::FullDisk
        )
    }
}

/// The fault injector of the linearizability test. It injects one fault at a time.
pub(crate) struct Nemesis<'a> {
    pub(crate) cluster: &'a mut TestCluster,
    pub(crate) recorder: &'a Arc<Recorder>,
    /// The current desired number of voters.
    pub(crate) voters: usize,
    /// The number of operations that the clients must complete during each fault, and again after it.
    pub(crate) progress: usize,
    pub(crate) rng: SeededRng,
    /// The clock of each node.
    pub(crate) clocks: Vec<Clock>,
    /// Whether a clone has run, which stays a problem for some minutes.
    pub(crate) had_clone: bool,
}

impl Nemesis<'_> {
    /// Injects a fault and heals it.
    pub(crate) fn inject(&mut self, fault: Fault) {
        let at = self.recorder.elapsed();
        let done = self.recorder.completed();
        let all: Vec<usize> = (0..self.cluster.len()).collect();
        let leader = self.cluster.wait_leader(&all, None);
        println!("{at:>10.1?} {done:>6} operations: {fault:?} (control-{} leads)", leader + 1);
        match fault {
            Fault::KillLeader => self.kill(leader),
            Fault::SuspendLeader => {
                self.cluster.controls()[leader].suspend();
                self.wait_failover(leader);
                self.cluster.controls()[leader].signal(Signal::CONT);
            }
            Fault::SetVoters(voters) => {
                wait_for("the number of voters to be set", || {
                    self.cluster.cli(leader).try_json(&["cluster", "voters", &voters.to_string()]).map(drop)
                });
                self.voters = voters;
                self.recorder.wait_progress(self.progress);
            }
            Fault::ReplaceFollower => self.replace(leader),
            Fault::RevertFollower => self.revert(leader),
            Fault::CloneFollower => self.clone_follower(leader),
            Fault::LeaveFollower => self.leave(leader),
            Fault::ShiftLeaderClock => {
                self.clocks[leader].shift(YEAR_SECONDS);
                self.wait_problems(leader, &["clock_skew"]);
                self.recorder.wait_progress(self.progress);
                self.clocks[leader].shift(0);
            }
            Fault::KillAll => {
                for control in self.cluster.controls() {
                    control.kill();
                }
                for control in self.cluster.controls() {
                    control.start(&[]);
                }
            }
            Fault::FullDisk => self.fill_disk(),
            Fault::IsolateLeader
            | Fault::DropLeaderOutbound
            | Fault::DropLeaderInbound
            | Fault::DropFollowerInbound
            | Fault::Split
            | Fault::Bridge => {
                self.partition(leader, fault);
            }
        }
        self.cluster.wait_converged(self.voters);
        self.wait_problems(leader, &[]);
        self.recorder.wait_progress(self.progress);
    }

    /// Waits until `status` on `node` lists these problems of the Raft group, and no other.
    fn wait_problems(&self, node: usize, kinds: &[&str]) {
        let kinds = [kinds, &["control_node_conflict"][..usize::from(self.had_clone)]].concat();
        wait_group_problems(&self.cluster.cli(node), &kinds);
    }

    /// Kills a follower, and returns it with a copy of its data directory. It runs again afterwards.
    fn copy_follower(&mut self, leader: usize) -> (usize, PathBuf) {
        let node = self.random_follower(leader);
        let copy = self.cluster.data_dir(node).with_extension("copy");
        self.cluster.controls()[node].kill();
        self.wait_problems(leader, &["control_node_down"]);
        copy_disk(&self.cluster.data_dir(node), &copy);
        self.cluster.controls()[node].start(&[]);
        self.wait_problems(node, &[]);
        self.recorder.wait_progress(self.progress);
        (node, copy)
    }

    /// Reverts a follower's disk. Once no problem is left, the cluster must survive the loss of its leader.
    fn revert(&mut self, leader: usize) {
        let (node, copy) = self.copy_follower(leader);
        self.cluster.controls()[node].kill();
        copy_disk(&copy, &self.cluster.data_dir(node));
        self.cluster.controls()[node].start(&[]);
        self.wait_problems(node, &[]);
        self.kill(self.cluster.wait_leader(&[node], None));
    }

    /// Runs a clone of a follower on its machine. The clone must stop by itself.
    fn clone_follower(&mut self, leader: usize) {
        let (node, copy) = self.copy_follower(leader);
        let mut clone = self.cluster.controls()[node].clone_on(&copy);
        clone.start(&[]);
        assert!(!clone.wait_exit().success() && clone.log().contains("has a copy"), "{}", clone.log());
        self.had_clone = true;
    }

    /// Lets a follower leave and join again.
    fn leave(&mut self, leader: usize) {
        let node = self.random_follower(leader);
        wait_for("the node to leave", || self.cluster.cli(node).try_json(&["cluster", "leave"]));
        self.cluster.controls()[node].wait_exit();
        self.wait_problems(leader, if self.voters == self.cluster.len() { &["voters_missing"] } else { &[] });
        self.recorder.wait_progress(self.progress);
        self.cluster.controls()[node].start(&[]);
    }

    /// Waits until another node leads and the clients have made progress.
    fn wait_failover(&self, leader: usize) {
        self.cluster.wait_leader(&self.cluster.others(leader), Some(leader));
        self.recorder.wait_progress(self.progress);
    }

    /// Kills the leader, waits for a failover, and restarts it.
    fn kill(&mut self, leader: usize) {
        self.cluster.controls()[leader].kill();
        self.wait_failover(leader);
        self.wait_problems(self.cluster.others(leader)[0], &["control_node_down"]);
        self.cluster.controls()[leader].start(&[]);
    }

    /// Applies the packet-dropping rules of a network fault, waits for progress, and heals the network.
    fn partition(&mut self, leader: usize, fault: Fault) {
        let follower = self.random_follower(leader);
        let address = |node: usize| Net::address(u8::try_from(node + 1).unwrap());
        let leader_ip = address(leader);
        let follower_ip = address(follower);
        let rules = match fault {
            Fault::DropLeaderOutbound => format!("ip saddr {leader_ip} drop"),
            Fault::DropLeaderInbound => format!("ip daddr {leader_ip} drop"),
            Fault::DropFollowerInbound => format!("ip daddr {follower_ip} drop"),
            Fault::Bridge => format!(
                "ip saddr {leader_ip} ip daddr {follower_ip} drop\nip saddr {follower_ip} ip daddr {leader_ip} drop"
            ),
            Fault::Split => {
                let pair = format!("{{ {leader_ip}, {follower_ip} }}");
                format!("ip saddr {pair} ip daddr != {pair} drop\nip saddr != {pair} ip daddr {pair} drop")
            }
            _ => format!("ip saddr {leader_ip} drop\nip daddr {leader_ip} drop"),
        };
        self.cluster.net().expect("the nodes should run in network namespaces").set_rules(&rules);
        if fault == Fault::DropFollowerInbound {
            return self.write_through_isolated_follower(leader, follower);
        }
        match fault {
            // The majority makes progress, whichever node leads.
            Fault::Bridge => self.recorder.wait_progress(self.progress),
            Fault::Split => {
                let rest: Vec<usize> =
                    self.cluster.others(leader).into_iter().filter(|node| *node != follower).collect();
                self.cluster.wait_leader(&rest, Some(leader));
                self.recorder.wait_progress(self.progress);
            }
            _ => self.wait_failover(leader),
        }
        self.cluster.net().expect("the nodes should run in network namespaces").heal();
    }

    /// Sends a write through a follower that receives no packets, so the leader applies it without the follower
    /// knowing. Another client overwrites the value, and the cached outcome is evicted. After the network heals, the
    /// follower retries the write, which must not be applied again.
    fn write_through_isolated_follower(&mut self, leader: usize, follower: usize) {
        let runtime = runtime();
        let sockets = self.cluster.sockets();
        let since = Instant::now();
        let key = self.recorder.new_key();
        let old = self.recorder.unique_value();
        let new = self.recorder.unique_value();
        let client = |number: usize| Client::new(Arc::clone(self.recorder), 1000 * number + key as usize, &sockets);
        let mut writer = client(1).without_ids();
        let mut other = client(2);
        let writing = runtime.spawn(async move { writer.execute(follower, key, Operation::Put(old)).await });
        runtime.block_on(async {
            while other.execute(leader, key, Operation::Get).await != Outcome::Read(Some(old))
                && since.elapsed() < RESEND_TIMEOUT
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            other.execute(leader, key, Operation::Put(new)).await;
        });
        self.evict_outcomes(leader);
        sleep(RESEND_TIMEOUT.saturating_sub(since.elapsed()));
        println!("           the follower receives packets again after {:.1?}", since.elapsed());
        self.cluster.net().expect("the nodes should run in network namespaces").heal();
        runtime.block_on(writing).unwrap();
        self.cluster.wait_converged(self.voters);
        self.recorder.wait_progress(self.progress);
        runtime.block_on(other.execute(leader, key, Operation::Get));
    }

    /// Writes until all earlier outcomes are evicted, then runs transactions whose large results would exhaust the
    /// cache's byte budget.
    fn evict_outcomes(&mut self, leader: usize) {
        let mut api = ApiClient::new(&self.cluster.sockets()[leader]);
        runtime().block_on(async {
            for _ in 0..2 * CACHED_OUTCOMES {
                api.send(WAIT_TIMEOUT, ("PUT", "/v1/kv/other"), NO_HEADERS, "").await.unwrap();
            }
            api.send(WAIT_TIMEOUT, ("PUT", "/v1/kv/large"), NO_HEADERS, vec![b'v'; 1_000_000]).await.unwrap();
            for _ in 0..17 {
                let body = r#"{"then": [{"get": "large"}]}"#;
                assert_eq!(api.send(WAIT_TIMEOUT, ("POST", "/v1/kv/txn"), NO_HEADERS, body).await.unwrap().status, 200);
            }
        });
    }

    /// Replaces a random follower (not `leader`) with a new, empty node, and removes the old node's id.
    fn replace(&mut self, leader: usize) {
        let node = self.random_follower(leader);
        let dir = self.cluster.data_dir(node);
        let old_id = std::fs::read_to_string(dir.join("node-id")).unwrap().trim().to_owned();
        self.cluster.controls()[node].kill();
        self.recorder.wait_progress(self.progress);
        std::fs::remove_dir_all(&dir).unwrap();
        self.cluster.controls()[node].start(&[]);
        self.cluster.wait_converged(self.voters);
        wait_for("the old node to be removed", || {
            self.cluster.cli(leader).try_json(&["node", "remove", &old_id]).map(drop)
        });
    }

    /// Gives every node a small disk, since the restarts may change the leader, and then fills the leader's.
    fn fill_disk(&mut self) {
        let disks: Vec<SmallDisk> = (0..self.cluster.len()).map(|node| self.move_to_small_disk(node)).collect();
        let all: Vec<usize> = (0..self.cluster.len()).collect();
        let leader = self.cluster.wait_leader(&all, None);
        println!("           control-{}'s disk fills up", leader + 1);
        disks[leader].fill_leaving(1 << 20);
        self.wait_failover(leader);
        disks[leader].fill_leaving(0);
        self.recorder.wait_progress(self.progress);
        disks[leader].remove_ballast();
        self.cluster.wait_converged(self.voters);
        for (node, disk) in disks.into_iter().enumerate() {
            self.cluster.controls()[node].kill();
            disk.move_out();
            self.cluster.controls()[node].start(&[]);
            self.cluster.wait_converged(self.voters);
        }
    }

    /// Restarts the control node at index `node` with its data directory on a small disk, and waits until the cluster
    /// has converged.
    fn move_to_small_disk(&mut self, node: usize) -> SmallDisk {
        let dir = self.cluster.data_dir(node);
        self.cluster.controls()[node].kill();
        let disk = SmallDisk::replace_dir(&dir);
        self.cluster.controls()[node].start(&[]);
        self.cluster.wait_converged(self.voters);
        disk
    }

    /// Picks a random node other than the leader.
    fn random_follower(&mut self, leader: usize) -> usize {
        let others = self.cluster.others(leader);
        others[self.rng.below(others.len())]
    }
}
