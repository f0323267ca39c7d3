//! The guide to following a git repository.

use crate::harness::guides::Machine;
use crate::harness::process::BINARY;
use longshore_testkit::has_executables;
use std::fs;

const FLEET: &str = "name = 'shops'
flows.till = { app = './till', rollout = { auto_rollback = true, min_ready = '2s' } }
flows.sign = { app = './sign', rollout = { min_ready = '1s' } }
";

fn commit(machine: &Machine, app: &str, script: &str) {
    let dir = machine.dir.path().join("fleet").join(app);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("app.toml"), format!("runtime = 'exec'\nflows.main.entry = ['/bin/sh', '-c', '{script}']\n"))
        .unwrap();
    machine.retry("git -C fleet add .");
    machine.retry("git -C fleet -c user.name=test -c user.email=test@example.com commit --message change");
}

fn wait_version(machine: &Machine, instance: &str, version: u32) {
    let script = format!("longshore flow run follow; longshore task logs {instance}");
    machine.retry(&format!("sh -c '{script}' | grep 'version {version} runs'"));
}

#[test]
fn bad_commit_is_rolled_out_once_and_is_a_problem_until_it_is_fixed() {
    if !has_executables(&["git"]) {
        return;
    }
    let Some(mut machine) = Machine::with_cluster() else { return };
    // The app's user cannot enter the directory of the test, or perhaps that of the build.
    machine.retry("mount -t tmpfs -o mode=755 tmpfs /usr/local/bin");
    machine.retry("touch /usr/local/bin/longshore");
    machine.retry(&format!("mount --bind {BINARY} /usr/local/bin/longshore"));
    machine.retry("git init --initial-branch main fleet");
    machine.start("\"$(git --exec-path)/git-daemon\" --listen=127.0.0.1 --export-all --base-path=.");
    fs::write(machine.dir.path().join("repository.txt"), "git://127.0.0.1/fleet\n").unwrap();
    fs::write(machine.dir.path().join("fleet/fleet.toml"), FLEET).unwrap();
    let working = |version: u32| {
        format!("echo version {version} runs; while [ ! -e /run/crash-$LONGSHORE_INSTANCE ]; do sleep 1; done; exit 2")
    };
    commit(&machine, "till", &working(1));
    commit(&machine, "sign", &working(1));
    machine.follow_guide("guides/ci.md#following-a-git-repository");
    wait_version(&machine, "till", 1);

    commit(&machine, "till", "exit 3");
    machine.retry("sh -c 'longshore flow run follow; longshore status' | grep 'follow: .*failed'");
    commit(&machine, "sign", &working(2));
    wait_version(&machine, "sign", 2);
    machine.retry("longshore status | grep 'follow: .*failed'");
    commit(&machine, "till", &working(3));
    wait_version(&machine, "till", 3);
    machine.retry("sh -c '! longshore status | grep follow:'");
    assert_eq!(machine.retry("longshore events --kind rollout.failed -o json | wc -l"), "1");

    // A good commit during an unrelated crash fails only for as long as that lasts.
    machine.retry("touch /run/crash-sign");
    machine.retry("longshore status | grep 'sign: .*crashing'");
    commit(&machine, "till", &working(4));
    wait_version(&machine, "till", 4);
    machine.retry("longshore status | grep 'follow: .*failed'");
    machine.retry("rm /run/crash-sign");
    machine.retry("longshore flow run follow --wait");

    // A short outage of the git server is no failure.
    machine.retry("mv fleet/.git moved");
    machine.retry("longshore flow run follow --wait");
    machine.retry("longshore task logs follow | grep 'repository not exported'");
}
