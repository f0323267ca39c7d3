//! Faults that are injected while the clients run. Each fault lasts until the clients have completed a given number of
//! operations despite it, and is then healed.

use super::ground::Ground;
use super::history::{Answer, Wish};
use super::load::{Book, Client};
use super::{Door, NONE, REMEMBERED, runtime};
use crate::harness::dice::Dice;
use crate::harness::netns::Net;
use crate::harness::process::{PATIENCE, wait_for};
use crate::harness::small_disk::SmallDisk;
use rustix::process::Signal;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// After this long without hearing from its peers, a node resends its pending requests.
const SILENCE: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills the leader with SIGKILL, then restarts it.
    Kill,
    /// Suspends the leader with SIGSTOP until another node leads, then resumes it.
    Stop,
    /// Drops all packets to and from the leader.
    Cut,
    /// Drops the packets that the leader sends.
    Mute,
    /// Drops the packets sent to the leader.
    Deaf,
    /// Partitions the leader and one follower from the majority.
    Split,
    /// Cuts the link between the leader and one follower. All other nodes still reach both.
    Bridge,
    /// Drops the packets sent to one follower, so that it resends writes that were applied long ago.
    DeafFollower,
    /// Changes the desired number of voters.
    Voters(usize),
    /// Wipes a follower's data directory, restarts it under a new id, and removes the old id.
    Replace,
    /// Kills all nodes with SIGKILL, then restarts them.
    KillAll,
    /// Fills the leader's disk, first almost and then completely, and frees the space again.
    FullDisk,
}

impl Fault {
    /// Returns whether the fault needs a network namespace or a file system per node.
    pub(crate) const fn needs_root(self) -> bool {
        !matches!(self, Self::Kill | Self::Stop | Self::Voters(_) | Self::Replace | Self::KillAll)
    }
}

/// Injects faults, one at a time.
pub(crate) struct Nemesis<'a> {
    pub(crate) ground: &'a mut Ground,
    pub(crate) book: &'a Arc<Book>,
    /// The current desired number of voters.
    pub(crate) voters: usize,
    /// The number of operations that the clients must complete during each fault, and again after it.
    pub(crate) progress: usize,
    pub(crate) dice: Dice,
}

impl Nemesis<'_> {
    /// Injects a fault and heals it.
    pub(crate) fn carry_out(&mut self, fault: Fault) {
        let at = self.book.at();
        let done = self.book.done();
        let all: Vec<usize> = (0..self.ground.len()).collect();
        let leader = self.ground.leader(&all, None);
        println!("{at:>10.1?} {done:>6} operations: {fault:?} (control-{} leads)", leader + 1);
        match fault {
            Fault::Kill => self.kill(leader),
            Fault::Stop => {
                self.ground.controls()[leader].halt();
                self.outlast(leader);
                self.ground.controls()[leader].signal(Signal::CONT);
            }
            Fault::Voters(voters) => {
                wait_for("the number of voters to be set", || {
                    self.ground.cli(leader).try_json(&["cluster", "voters", &voters.to_string()]).map(drop)
                });
                self.voters = voters;
                self.book.wait_more(self.progress);
            }
            Fault::Replace => self.replace(leader),
            Fault::KillAll => {
                for control in self.ground.controls() {
                    control.kill();
                }
                for control in self.ground.controls() {
                    control.start(&[]);
                }
            }
            Fault::FullDisk => self.fill_disk(),
            Fault::Cut | Fault::Mute | Fault::Deaf | Fault::DeafFollower | Fault::Split | Fault::Bridge => {
                self.cut(leader, fault);
            }
        }
        self.ground.settle(self.voters);
        self.book.wait_more(self.progress);
    }

    /// Waits until another node leads and the clients have made progress.
    fn outlast(&self, leader: usize) {
        self.ground.leader(&self.ground.others(leader), Some(leader));
        self.book.wait_more(self.progress);
    }

    fn kill(&mut self, leader: usize) {
        self.ground.controls()[leader].kill();
        self.outlast(leader);
        self.ground.controls()[leader].start(&[]);
    }

    fn cut(&mut self, leader: usize, fault: Fault) {
        let friend = self.other(leader);
        let address = |node: usize| Net::address(u8::try_from(node + 1).unwrap());
        let one = address(leader);
        let two = address(friend);
        let rules = match fault {
            Fault::Mute => format!("ip saddr {one} drop"),
            Fault::Deaf => format!("ip daddr {one} drop"),
            Fault::DeafFollower => format!("ip daddr {two} drop"),
            Fault::Bridge => format!("ip saddr {one} ip daddr {two} drop\nip saddr {two} ip daddr {one} drop"),
            Fault::Split => {
                let pair = format!("{{ {one}, {two} }}");
                format!("ip saddr {pair} ip daddr != {pair} drop\nip saddr != {pair} ip daddr {pair} drop")
            }
            _ => format!("ip saddr {one} drop\nip daddr {one} drop"),
        };
        self.ground.net().expect("the nodes should run in network namespaces").rules(&rules);
        if fault == Fault::DeafFollower {
            return self.write_through_deaf(leader, friend);
        }
        match fault {
            // The majority makes progress, whichever node leads.
            Fault::Bridge => self.book.wait_more(self.progress),
            Fault::Split => {
                let rest: Vec<usize> = self.ground.others(leader).into_iter().filter(|node| *node != friend).collect();
                self.ground.leader(&rest, Some(leader));
                self.book.wait_more(self.progress);
            }
            _ => self.outlast(leader),
        }
        self.ground.net().expect("the nodes should run in network namespaces").heal();
    }

    /// Sends a write through a follower that receives no packets, so the leader applies it without the follower
    /// knowing. Another client overwrites the value, and the cached outcome is evicted. After the network heals, the
    /// follower retries the write, which must not be applied again.
    fn write_through_deaf(&mut self, leader: usize, follower: usize) {
        let runtime = runtime();
        let sockets = self.ground.sockets();
        let since = Instant::now();
        let key = self.book.new_key();
        let old = self.book.value();
        let new = self.book.value();
        let client = |number: usize| Client::new(Arc::clone(self.book), 1000 * number + key as usize, &sockets);
        let mut writer = client(1).without_ids();
        let mut other = client(2);
        let writing = runtime.spawn(async move { writer.act(follower, key, Wish::Put(old)).await });
        runtime.block_on(async {
            while other.act(leader, key, Wish::Get).await != Answer::Read(Some(old)) && since.elapsed() < SILENCE {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            other.act(leader, key, Wish::Put(new)).await;
        });
        self.forget(leader);
        sleep(SILENCE.saturating_sub(since.elapsed()));
        println!("           the follower receives packets again after {:.1?}", since.elapsed());
        self.ground.net().expect("the nodes should run in network namespaces").heal();
        runtime.block_on(writing).unwrap();
        self.ground.settle(self.voters);
        self.book.wait_more(self.progress);
        runtime.block_on(other.act(leader, key, Wish::Get));
    }

    /// Writes until all earlier outcomes are evicted, then runs transactions whose large results would exhaust the
    /// cache's byte budget.
    fn forget(&mut self, leader: usize) {
        let mut door = Door::new(&self.ground.sockets()[leader]);
        runtime().block_on(async {
            for _ in 0..2 * REMEMBERED {
                door.ask(PATIENCE, ("PUT", "/v1/kv/other"), NONE, "").await.unwrap();
            }
            door.ask(PATIENCE, ("PUT", "/v1/kv/large"), NONE, vec![b'v'; 1_000_000]).await.unwrap();
            for _ in 0..17 {
                let body = r#"{"then": [{"get": "large"}]}"#;
                assert_eq!(door.ask(PATIENCE, ("POST", "/v1/kv/txn"), NONE, body).await.unwrap().status, 200);
            }
        });
    }

    fn replace(&mut self, leader: usize) {
        let node = self.other(leader);
        let folder = self.ground.folder(node);
        let former = std::fs::read_to_string(folder.join("node-id")).unwrap().trim().to_owned();
        self.ground.controls()[node].kill();
        self.book.wait_more(self.progress);
        std::fs::remove_dir_all(&folder).unwrap();
        self.ground.controls()[node].start(&[]);
        self.ground.settle(self.voters);
        wait_for("the old node to be removed", || {
            self.ground.cli(leader).try_json(&["node", "remove", &former]).map(drop)
        });
    }

    /// Gives every node a small disk, since the restarts may change the leader, and then fills the leader's.
    fn fill_disk(&mut self) {
        let disks: Vec<SmallDisk> = (0..self.ground.len()).map(|node| self.move_in(node)).collect();
        let all: Vec<usize> = (0..self.ground.len()).collect();
        let leader = self.ground.leader(&all, None);
        println!("           control-{}'s disk fills up", leader + 1);
        disks[leader].fill_but(1 << 20);
        self.outlast(leader);
        disks[leader].fill_but(0);
        self.book.wait_more(self.progress);
        disks[leader].empty();
        self.ground.settle(self.voters);
        for (node, disk) in disks.into_iter().enumerate() {
            self.ground.controls()[node].kill();
            disk.move_out();
            self.ground.controls()[node].start(&[]);
            self.ground.settle(self.voters);
        }
    }

    fn move_in(&mut self, node: usize) -> SmallDisk {
        let folder = self.ground.folder(node);
        self.ground.controls()[node].kill();
        let disk = SmallDisk::under(&folder);
        self.ground.controls()[node].start(&[]);
        self.ground.settle(self.voters);
        disk
    }

    /// Picks a random node other than the leader.
    fn other(&mut self, leader: usize) -> usize {
        let others = self.ground.others(leader);
        others[self.dice.below(others.len())]
    }
}
