//! A version is one set of images, which later versions keep, and pulled images are removed again.

mod benchmark;
mod packing;
mod pins;

use crate::docker::registry as private;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::engine::Engine;
use crate::harness::middleboxes::Middlebox;
use crate::harness::process::wait_for;
use crate::harness::secrets::{assert_nowhere, put};
use longshore_testkit::has_executables;
use std::fs;

const IMAGE: &str = "127.0.0.1:5000/web:latest";

/// Starts a registry on loopback in the engine's network namespace.
fn start_registry(engine: &Engine) -> Middlebox {
    let dir = engine.dir.path();
    let config = dir.join("registry.yml");
    let storage = format!("storage: {{filesystem: {{rootdirectory: {}/registry}}}}", dir.display());
    fs::write(&config, format!("version: 0.1\n{storage}\nhttp: {{addr: '127.0.0.1:5000'}}\n")).unwrap();
    let namespace = format!("--net=/proc/{}/ns/net", engine.process.id());
    let arguments = [&namespace, "docker-registry", "serve", config.to_str().unwrap()];
    Middlebox::start("nsenter".into(), &arguments, dir.join("registry.log"), &[])
}

/// Moves the registry's tag to a new image, which the engine does not keep.
fn push(engine: &Engine, build: &str) {
    let commit = format!("docker commit -c 'ENV BUILD={build}' -c 'VOLUME /state' $id 127.0.0.1:5000/web:new");
    let line = format!(
        "old=$(docker images -q {IMAGE}); id=$(docker create box:1 sh); {commit}; docker rm $id
        docker tag 127.0.0.1:5000/web:new {IMAGE}"
    );
    let old = engine.shell(&format!("({line}; echo $old >old) >/dev/null; cat old"));
    wait_for("the registry", || engine.try_shell(&format!("docker push {IMAGE}")));
    engine.shell(&format!("docker rmi {IMAGE} 127.0.0.1:5000/web:new; [ -z '{old}' ] || docker tag {old} {IMAGE}"));
}

#[test]
fn each_version_keeps_its_image_and_only_pulled_images_are_removed() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let registry = start_registry(&fleet.engine);
    let project = |version: u8| {
        let command =
            format!("sh -c 'echo x >> /state/n; echo v{version} $$BUILD $$(wc -l < /state/n); exec sleep 900'");
        format!(
            "services:\n  web:\n    image: {IMAGE}\n    init: true\n    command: {command}\n  job:\n    image: box:1\n    command: 'true'\n"
        )
    };
    push(&fleet.engine, "first");
    let task = fleet.run(&[("compose.yaml", &project(1))]);
    fleet.wait_log("v1 first 1");
    push(&fleet.engine, "second");
    fleet.cli.text(&["task", "restart", &task]);
    fleet.wait_log("v1 first 2");
    assert_applied(
        fleet.apply(&[("compose.yaml", &project(2))], &["--pull"]),
        true,
        &["changes the image of job, web"],
    );
    fleet.wait_log("v2 second 3");
    fleet.cli.text(&["flow", "rollback", "stack", "--detach"]);
    fleet.wait_log("v1 first 4");

    let read_label = r#"docker inspect -f '{{index .Config.Labels "longshore.worker"}}'"#;
    let worker = fleet.engine.shell(&format!("{read_label} {}", fleet.container("web")));
    drop(registry);
    fleet.stop();
    fleet.cli.text(&["flow", "start", "stack", "--app-version", "1", "--wait"]);
    fleet.wait_log("v1 first 5");
    fleet.stop();
    // An engine restart leaves such a container, with its secrets.
    fleet.engine.shell(&format!("docker run -l longshore.worker={worker} -l longshore.run={task}-0 box:1 true"));
    wait_for("the app's removal", || fleet.cli.try_json(&["app", "remove", "stack"]));
    fleet.engine.wait_output("docker images --format '{{.Repository}}:{{.Tag}}'", "box:1");
    fleet.engine.wait_containers("");
}

#[test]
fn a_version_that_restarts_nothing_keeps_the_image() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    let command = "sh -c 'echo x >> /state/n; echo $$BUILD $$(wc -l < /state/n); exec sleep 900'";
    let project = format!("services:\n  web:\n    image: {IMAGE}\n    init: true\n    command: {command}\n");
    push(&fleet.engine, "first");
    fleet.run(&[("compose.yaml", &project), ("app.toml", "runtime = 'compose'\n[flows.main]\nwatch = []\n")]);
    push(&fleet.engine, "second");
    fleet.upgrade(&[("notes", "unwatched")]);
    fleet.stop();
    fleet.cli.text(&["flow", "start", "stack", "--wait"]);
    fleet.wait_log("first 2");
    fleet.stop();
}

#[test]
fn a_secret_is_the_login_for_a_private_image() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let registry = private::move_to_registry(&fleet.engine, "box:1");
    let command = "sh -c 'env; echo pulled; exec sleep 900'";
    let project = format!("services:\n  web:\n    image: {}\n    init: true\n    command: {command}\n", private::IMAGE);
    let app = "runtime = 'compose'\n[flows.main]\nregistry_login = 'pull'\n";
    assert!(fleet.deploy(&[("compose.yaml", &project), ("app.toml", app)], &[]).status.success());
    put(&fleet.cli, &["stack/pull"], "puller:wrong");
    fleet.cli.text(&["flow", "start", "stack"]);
    fleet.wait_task(private::names_refused_login);
    put(&fleet.cli, &["stack/pull"], private::LOGIN);
    assert!(!fleet.wait_log("web | pulled").contains(private::LOGIN));

    // The engine has the tag, but a refusal fails a pull. A version that keeps the image needs no registry.
    let anonymous = ("app.toml", "runtime = 'compose'\n");
    assert_applied(fleet.apply(&[anonymous], &["--pull"]), false, &["if it is private, set `registry_login`"]);
    let by_host = |host: &str| app.replace("'pull'", &format!("{{ '{host}' = 'pull' }}"));
    assert_applied(
        fleet.apply(&[("app.toml", &by_host("ghcr.io"))], &["--pull"]),
        false,
        &["no image is from there", "if it is private, set `registry_login`"],
    );
    assert_applied(fleet.apply(&[("app.toml", &by_host("127.0.0.1:5000"))], &["--pull"]), true, &[]);
    drop(registry);
    assert_applied(fleet.apply(&[("notes", "")], &[]), true, &[]);
    assert_applied(fleet.apply(&[], &["--pull"]), false, &["connection refused"]);
    fleet.stop();
    assert_nowhere(fleet.single.dir.path(), private::LOGIN.as_bytes());
}

#[test]
fn a_pull_that_would_fill_the_disk_is_cancelled_and_not_repeated_until_there_is_room() {
    if !has_executables(&["docker-registry", "nsenter", "mount"]) {
        return;
    }
    let Some(mut fleet) = Fleet::start() else { return };
    let registry = start_registry(&fleet.engine);
    fleet.engine.shell(&format!("head -c 90M /dev/urandom > root/large; tar -c -C root . | docker import - {IMAGE}"));
    wait_for("the registry", || fleet.engine.try_shell(&format!("docker push {IMAGE}")));
    drop(registry);
    fleet.engine.move_to_small_disk("64m");
    let _registry = start_registry(&fleet.engine);
    wait_for("the registry", || fleet.engine.try_shell("grep -q listening registry.log"));

    let project = format!("services:\n  web: {{image: '{IMAGE}', init: true, command: sleep 900}}\n");
    assert_applied(fleet.apply(&[("compose.yaml", &project)], &[]), false, &["no space"]);
    assert_eq!(fleet.engine.shell("grep -c '\"GET /v2/web/manifests' registry.log"), "1");
    // Docker 26 has no way to remove a cancelled pull from the containerd image store; see docs/topics/compose.md.
    if fleet.engine.shell("docker info -f '{{.Driver}} {{.ServerVersion}}'").starts_with("overlayfs 26.") {
        eprintln!("this engine keeps the data of a cancelled pull, so the free space is not checked");
    } else {
        fleet.engine.wait_output("test $(df -m --output=used data | tail -1) -lt 5 && echo free", "free");
    }
    fleet.engine.shell("mount -o remount,size=400m data");
    fleet.wait_task(|task| task["state"] == "running");
    fleet.stop();
}

/// The containerd image store does not download such a layer, and then describes the image as empty.
#[test]
fn an_image_keeps_its_command_and_volumes_if_the_engine_has_its_layer_in_another_compression() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    fleet.engine.shell(&format!(
        r#"echo 'echo x >> /state/n; echo start $(wc -l < /state/n); exec sleep 900' > root/run.sh
        tar -cf layer.tar -C root .
        gzip -1 < layer.tar | docker import -c 'VOLUME /state' -c 'CMD ["sh", "/run.sh"]' - {IMAGE}"#
    ));
    wait_for("the registry", || fleet.engine.try_shell(&format!("docker push {IMAGE}")));
    fleet.engine.shell(&format!("docker rmi {IMAGE}; gzip -2 < layer.tar | docker import - other:1"));

    let task = fleet.run(&[("compose.yaml", &format!("services:\n  web: {{image: '{IMAGE}', init: true}}\n"))]);
    fleet.wait_log("start 1");
    fleet.cli.text(&["task", "restart", &task]);
    fleet.wait_log("start 2");
    fleet.stop();
}

/// Release 0.7.0 has left such a container for an image that was described as empty.
#[test]
fn data_in_an_anonymous_volume_of_the_engine_moves_into_the_data_directory() {
    let Some(fleet) = Fleet::start() else { return };
    let project = |keys: &str| {
        format!(
            "services:\n  web: {{image: 'box:1', init: true, command: sh -c 'cat /state/n; exec sleep 900'{keys}}}\n"
        )
    };
    fleet.run(&[("compose.yaml", &project(""))]);
    let labels = "{{range $key, $value := .Config.Labels}}{{$key}}={{println $value}}{{end}}";
    fleet.engine.shell(&format!(
        "docker inspect -f '{labels}' {} | sed s/container-number=1/container-number=2/ > labels
        docker exec $(docker run -d --init --label-file labels -v /state box:1 sleep 900) sh -c 'echo 17 sales > /state/n'",
        fleet.container("web")
    ));
    fleet.upgrade(&[("compose.yaml", &project(", volumes: [/state]"))]);
    fleet.wait_log("17 sales");
}

#[test]
fn removing_a_pulled_image_spares_another_tag_in_its_repository() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    push(&fleet.engine, "first");
    fleet
        .run(&[("compose.yaml", &format!("services:\n  web: {{image: '{IMAGE}', init: true, command: sleep 900}}\n"))]);
    fleet.engine.shell(&format!("docker tag {IMAGE} 127.0.0.1:5000/web:mine"));
    fleet.stop();
    wait_for("the app's removal", || fleet.cli.try_json(&["app", "remove", "stack"]));
    let names = "docker images --format '{{.Repository}}:{{.Tag}}' | grep -v '<none>' | sort | xargs";
    fleet.engine.wait_output(names, "127.0.0.1:5000/web:mine box:1");
}

#[test]
fn a_rollback_gets_its_image_after_the_worker_has_dropped_the_archive() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(mut fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    let project = |name: &str| {
        format!("services:\n  web: {{image: '{IMAGE}', init: true, command: sleep 900, hostname: {name}}}\n")
    };
    let data = fleet.single.dir.path().join("worker-1");
    push(&fleet.engine, "first");
    fleet.run(&[("compose.yaml", &project("one"))]);
    let archive = fs::read_dir(data.join("cache")).unwrap().next().unwrap().unwrap().path();
    push(&fleet.engine, "second");
    assert_applied(fleet.apply(&[("compose.yaml", &project("two"))], &["--pull"]), true, &[]);
    // As the worker does after a week.
    fleet.worker.terminate();
    fs::remove_dir_all(archive).unwrap();
    fleet.worker.start(&[]);
    fleet.engine.wait_output("docker images -q | sort -u | wc -l", "2");
    fleet.cli.text(&["flow", "rollback", "stack", "--wait"]);
    assert_eq!(fleet.exec("web", "echo $(hostname) $BUILD"), "one first");

    // A removed app starts afresh, also with the same archive.
    fleet.stop();
    wait_for("the app's removal", || fleet.cli.try_json(&["app", "remove", "stack", "--purge"]));
    fleet.engine.wait_output("docker images --format '{{.Repository}}:{{.Tag}}'", "box:1");
    assert!(fleet.deploy(&[("compose.yaml", &project("zero"))], &[]).status.success());
    fleet.run(&[("compose.yaml", &project("one"))]);
    assert_eq!(fleet.exec("web", "echo $(hostname) $BUILD"), "one second");
    fleet.cli.text(&["flow", "upgrade", "stack", "--to", "1", "--wait"]);
    assert_eq!(fleet.exec("web", "echo $(hostname) $BUILD"), "zero second");
    fleet.stop();
}

#[test]
fn images_that_were_pulled_over_the_machines_own_are_removed_but_the_name_stays() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    push(&fleet.engine, "own");
    fleet.engine.shell(&format!("docker pull {IMAGE} && docker tag {IMAGE} own:1"));
    for build in ["first", "second", "third"] {
        push(&fleet.engine, build);
        let service =
            format!("image: '{IMAGE}', pull_policy: always, init: true, command: sleep 900, hostname: {build}");
        assert_applied(fleet.apply(&[("compose.yaml", &format!("services:\n  web: {{{service}}}\n"))], &[]), true, &[]);
        assert_eq!(fleet.exec("web", "echo $BUILD"), build);
    }
    fleet.stop();
    wait_for("the app's removal", || fleet.cli.try_json(&["app", "remove", "stack", "--purge"]));
    let builds = "docker inspect $(docker images -q | sort -u) | grep -o 'BUILD=[a-z]*' | sort -u | xargs";
    fleet.engine.wait_output(builds, "BUILD=own BUILD=third");
    fleet.engine.shell(&format!("docker inspect {IMAGE} | grep BUILD=third"));
}
