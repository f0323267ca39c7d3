//! An import recovers a shop's variables, so that what a later version adds gets them too.

use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::process::wait_for;
use crate::harness::secrets::{assert_nowhere, put, wait_task};

const APP: &str = "runtime = 'compose'\n[flows.main]\nadopt = '{{ node.name }}'\n";
const DOTENV: &str = "SHOP=sample\nVAT=19\nDB_PASSWORD=changeme\nURL=pg://shop:${DB_PASSWORD}@db\nTAG=1\n";
/// Compose copies the secret and the config into the container.
const PROJECT: &str = r#"secrets:
  db: {environment: DB_PASSWORD}
configs:
  till: {content: "vat=${VAT}"}
services:
  web:
    image: box:${TAG}
    init: true
    command: sleep 900
    labels: {web: "${SHOP}"}
    environment: {URL: "${URL}", PGPASSWORD: "${DB_PASSWORD}"}
    secrets: [db]
    configs: [till]
    volumes: [./uploads:/uploads]
"#;
const LATER: &str =
    "  report: {image: 'box:1', init: true, command: sleep 900, env_file: .env, labels: {report: '${SHOP}'}}\n";

impl Fleet {
    fn read_values(&self, shop: &str) -> String {
        let read = |service: &str, line: &str| {
            self.engine.shell(&format!("docker exec $(docker ps -q --filter label={service}={shop}) sh -c '{line}'"))
        };
        let of_web = read("web", "echo $URL $PGPASSWORD $(cat /run/secrets/db) $(cat /till)");
        format!("{of_web}, {}", read("report", "echo $VAT $DB_PASSWORD $URL"))
    }

    fn secret_names(&self) -> Vec<String> {
        let secrets = self.cli.json(&["secret", "list"]);
        secrets
            .as_array()
            .unwrap()
            .iter()
            .map(|it| format!("{} {}", it["name"], it["where"]).replace('"', ""))
            .collect()
    }
}

fn values(vat: u32, password: &str) -> String {
    format!("pg://shop:{password}@db {password} {password} vat={vat}, {vat} {password} pg://shop:{password}@db")
}

#[test]
fn a_later_service_a_new_password_and_a_new_shop_see_no_sample_value() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.drain_first_worker();
    let _workers = [("ulm", "ulm"), ("kiel-1", "kiel"), ("kiel-2", "kiel")]
        .map(|(name, it)| fleet.join(name, &format!("site={it}")));
    for (shop, vat) in [("ulm", 7), ("kiel-1", 5), ("kiel-2", 5)] {
        let dotenv =
            DOTENV.replace("sample", shop).replace("19", &vat.to_string()).replace("changeme", &format!("of-{shop}"));
        fleet.write(shop, &[("compose.yaml", PROJECT), (".env", &dotenv), ("uploads/logo", "")]);
        fleet.engine.compose(shop, "up -d");
    }
    // Ulm's file has been edited since its start, and the first machine in Kiel has none, as under Portainer.
    fleet.engine.shell("sed -i s/VAT=7/VAT=0/ ulm/.env; rm kiel-1/.env");
    let files = [("app.toml", APP), ("compose.yaml", PROJECT), (".env", DOTENV), ("uploads/.gitkeep", "")];
    assert_applied(fleet.apply(&files, &[]), false, &["file /run/secrets/db of 'web'"]);

    let site_dir = "site_dir = \"sites/{{ labels.machine | default(labels.site) }}\"";
    let advice =
        [site_dir, "`longshore node label kiel-2 machine=kiel-2`", "sites/ulm/site.env, for DB_PASSWORD, SHOP, VAT\n"];
    assert_applied(fleet.import(&[]), false, &advice);
    fleet.engine.shell(&format!("sed -i 's#^site_dir.*#{site_dir}#' stack/app.toml"));
    for name in ["kiel-1", "kiel-2"] {
        fleet.cli.text(&["node", "label", name, &format!("machine={name}")]);
    }
    assert!(!assert_applied(fleet.import(&[]), true, &["nothing to add"]).contains("compose.site.yaml"));
    assert_eq!(
        fleet.secret_names(),
        ["machine=kiel-1", "machine=kiel-2", "site=ulm"].map(|it| format!("db_password {it}"))
    );
    assert_nowhere(&fleet.engine.dir.path().join("stack"), b"of-ulm");
    assert_applied(fleet.apply(&[], &[]), true, &["has adopted project 'kiel-2'"]);
    let leftovers = || {
        let problems = fleet.cli.get("/v1/problems").unwrap();
        problems["problems"].as_array().unwrap().iter().filter(|it| it["kind"] == "adoption_leftovers").count()
    };
    assert!(leftovers() > 0 && String::from_utf8_lossy(&fleet.cli.run(&["status"]).stdout).contains("uploads"));
    fleet.cli.text(&["status", "ack", "adoption_leftovers"]);
    wait_for("the dismissal", || if leftovers() == 0 { Ok(()) } else { Err(String::new()) });

    assert_applied(fleet.apply(&[("compose.yaml", &format!("{PROJECT}{LATER}"))], &[]), true, &[]);
    put(&fleet.cli, &["stack/db_password", "--where", "site=ulm", "--wait"], "new-of-ulm");
    let _gera = fleet.join("gera", "site=gera");
    fleet.write("stack", &[("sites/gera/site.env", "SHOP=gera\nVAT=9\n")]);
    assert_applied(fleet.apply(&[], &["--detach"]), true, &[]);
    wait_task(&fleet.cli, "stack", "gera", |task| task["reason"].to_string().contains("secret put stack/db_password"));
    put(&fleet.cli, &["stack/db_password", "--where", "site=gera"], "of-gera");
    assert_applied(fleet.apply(&[], &[]), true, &[]);
    assert_eq!(
        ["ulm", "kiel-1", "kiel-2", "gera"].map(|shop| fleet.read_values(shop)),
        [values(7, "new-of-ulm"), values(5, "of-kiel-1"), values(5, "of-kiel-2"), values(9, "of-gera")]
    );
    assert_eq!(leftovers(), 0);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
