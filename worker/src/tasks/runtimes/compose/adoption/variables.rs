//! Recovers the variables with which a hand-run project was interpolated. Its `.env` is the first guess. Its containers
//! decide, because that file may have been edited since, or the values may have come from a shell or from Portainer.

use super::spelling::{self, as_list, text};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::container::Container;
use crate::tasks::runtimes::compose::error::ProjectError;
use crate::tasks::runtimes::compose::hand_run::HandRun;
use longshore_archive::Dotenv;
use longshore_archive::compose::{entries, items, pairs};
use longshore_archive::credential::is_credential;
use longshore_archive::interpolation::{Pattern, Values, variables_in};
use longshore_wire::adoption::{Variable, is_importable_variable};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The keys, besides maps and commands, whose texts the engine describes as Compose has spelled them.
const TEXT_KEYS: [&str; 7] = ["devices", "dns", "domainname", "hostname", "ports", "user", "working_dir"];

/// A text of the app's Compose file, and what the old container has in its place. It holds secrets, and so lacks `Debug`.
struct Use {
    template: String,
    /// More than one in a list.
    results: Vec<String>,
}

impl Project {
    /// Returns the variables that are known of the old project. `dotenv` is the `.env` that `launch` gives the app.
    pub(super) async fn recover_variables(
        &self,
        launch: &LaunchSpec,
        old: &HandRun,
        dotenv: &Dotenv,
    ) -> Result<BTreeMap<String, Variable>, ProjectError> {
        let (model, of_flow) = (self.read_uninterpolated(launch).await?, &launch.variables.0);
        let app_file = [launch.dir.join(self.project_dir()).join(".env")];
        let of_app = self.evaluate(&app_file, of_flow).await?;
        let mut of_site = self.evaluate(&old.dotenvs(), &Values::new()).await?;

        // A site keeps no image, so that later versions reach it.
        let images = Vec::from_iter(entries(&model["services"]).map(|(_, service)| text(&service["image"])));
        let mut fixed = BTreeSet::from_iter(images.iter().flat_map(|image| variables_in(image)));
        fixed.extend(launch.env.iter().map(|(name, _)| name.as_str()));
        let may_recover = |name: &str| is_importable_variable(name) && !fixed.contains(name);
        let is_open = |name: &str| may_recover(name) && !of_flow.contains_key(name);
        of_site.retain(|name, _| is_open(name));

        let mut uses = Vec::new();
        let passed = BTreeSet::from_iter(of_app.keys().chain(of_site.keys()).map(String::as_str));
        for container in old.containers.iter().filter(|container| container.is_replica()) {
            uses.extend(self.find_uses(&model, container, &passed).await?);
        }
        // A secret may have another value than the project runs with. That is still one variable, and not each of its uses.
        let is_open =
            |name: &str| is_open(name) || (may_recover(name) && self.secret_variables.iter().any(|it| it == name));
        let mut values =
            Values::from_iter(of_app.iter().chain(&of_site).chain(of_flow).map(|(a, b)| (a.clone(), b.clone())));
        let confirmed = infer(&uses, &mut values, &is_open);

        let model_text = model.to_string();
        let is_read = |name: &str| of_app.contains_key(name) || variables_in(&model_text).any(|it| it == name);
        // A later version may read it. It would also reach a service with `env_file: .env` now.
        let is_spare = |name: &str, value: &str| {
            !is_credential(name, value) && !entries(&model["services"]).any(|(_, service)| reads_dotenv(service))
        };
        values.retain(|name, value| {
            let is_of_site = of_site.contains_key(name) && (is_read(name) || is_spare(name, value));
            may_recover(name) && (is_of_site || confirmed.contains(name.as_str()))
        });

        // What the app's `.env` derives from other variables follows them.
        let derived = self.evaluate(&app_file, &of_flow.clone().into_iter().chain(values.clone()).collect()).await?;
        let inputs = dotenv.inputs();
        let describe = |(name, value): (String, String)| {
            let reads_itself = inputs.get(name.as_str()).is_some_and(|inputs| inputs.contains(&name));
            let is_set_by_flow = of_flow.get(&name) == Some(&value);
            let of_app = if reads_itself { &of_app } else { &derived };
            let differs = of_flow.get(&name).or(of_app.get(&name)) != Some(&value);
            (name, Variable { value, differs, is_set_by_flow })
        };
        Ok(values.into_iter().map(describe).collect())
    }

    /// `passed` are the variables that `env_file: .env` may have given the container.
    async fn find_uses(
        &self,
        model: &Value,
        container: &Container,
        passed: &BTreeSet<&str>,
    ) -> Result<Vec<Use>, ProjectError> {
        let service = &model["services"][container.service()];
        let inspected = self.engine.get(&format!("/containers/{}/json", container.id)).call().await?;
        let mut uses = uses_in_settings(service, &spelling::describe(&inspected).into(), passed);
        for (kind, dir) in [("secrets", "/run/secrets"), ("configs", "/")] {
            for item in items(&service[kind]) {
                let Some(key) = item["source"].as_str().or(item.as_str()) else { continue };
                let definition = &model[kind][key];
                let of_variable = definition["environment"].as_str().map(|name| format!("${{{name}}}"));
                let Some(template) = of_variable.or(definition["content"].as_str().map(str::to_owned)) else {
                    continue;
                };
                let target = Path::new(dir).join(item["target"].as_str().unwrap_or(key));
                let content = self.engine.read_file(&container.id, &target).await?;
                uses.push(Use { template, results: Vec::from_iter(content.and_then(|it| String::from_utf8(it).ok())) });
            }
        }
        Ok(uses)
    }
}

fn reads_dotenv(service: &Value) -> bool {
    let mut files = as_list(&service["env_file"]).iter().filter_map(|file| file["path"].as_str().or(file.as_str()));
    files.any(|file| file.trim_start_matches("./") == ".env")
}

/// Pairs the texts of a service that is not interpolated with those of a container's [description](spelling::describe).
fn uses_in_settings(service: &Value, old: &Value, passed: &BTreeSet<&str>) -> Vec<Use> {
    let mut environment =
        BTreeMap::from_iter(passed.iter().filter(|_| reads_dotenv(service)).map(|name| (*name, None)));
    environment.extend(pairs(&service["environment"]));
    let results = |value: &Value| Vec::from_iter(as_list(value).iter().filter_map(Value::as_str).map(str::to_owned));
    let mut uses = Vec::new();
    // In `${log-level}`, Compose reads the variable `log`.
    environment.retain(|name, template| template.is_some() || is_importable_variable(name));
    for (name, template) in environment {
        let template = template.map_or_else(|| format!("${{{name}}}"), str::to_owned);
        uses.push(Use { template, results: results(&old["environment"][name]) });
    }
    for (name, template) in pairs(&service["labels"]) {
        uses.push(Use { template: template.unwrap_or_default().to_owned(), results: results(&old["labels"][name]) });
    }
    for key in TEXT_KEYS {
        let template = |item: &Value| {
            if key == "ports" && item.is_object() { spelling::port_of_service(item) } else { text(item) }
        };
        uses.extend(
            as_list(&service[key]).iter().map(|item| Use { template: template(item), results: results(&old[key]) }),
        );
    }
    for key in ["command", "entrypoint"] {
        // Compose splits a text into words as a shell does.
        let template =
            service[key].as_str().map_or_else(|| results(&service[key]).join(" "), |it| it.replace(['"', '\''], ""));
        uses.push(Use { template, results: vec![results(&old[key]).join(" ")] });
    }
    uses
}

/// Changes the open variables so that they explain as many uses as possible. Returns those that explain one.
fn infer<'a>(uses: &'a [Use], values: &mut Values, is_open: &dyn Fn(&str) -> bool) -> BTreeSet<&'a str> {
    let mut patterns = Vec::from_iter(uses.iter().filter_map(|it| Some((Pattern::parse(&it.template)?, &it.results))));
    let is_explained =
        |(pattern, results): &(Pattern, &Vec<String>), values: &Values| results.contains(&pattern.render(values));
    // A value that explains one use stays, even if the site has overridden another use.
    let explained = patterns.iter().filter(|it| is_explained(it, values));
    let mut confirmed = BTreeSet::from_iter(explained.flat_map(|(pattern, _)| pattern.variables()));
    patterns.sort_by_key(|(pattern, _)| pattern.variables().count());
    for entry @ (pattern, results) in &patterns {
        if !is_explained(entry, values) {
            let open = pattern.variables().filter(|name| is_open(name) && !confirmed.contains(name));
            let solve = |name| {
                results
                    .iter()
                    .filter_map(|result| Some((name, pattern.solve(name, result, values)?)))
                    .collect::<Vec<_>>()
            };
            let solutions = Vec::from_iter(BTreeSet::from_iter(open.flat_map(solve)));
            let [(name, value)] = solutions[..] else { continue };
            values.insert(name.to_owned(), value.to_owned());
        }
        confirmed.extend(pattern.variables());
    }
    confirmed
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn recover(service: Value, old: Value, guess: &[(&str, &str)]) -> Vec<String> {
        let mut values = Values::from_iter(guess.iter().map(|(name, value)| (name.to_string(), value.to_string())));
        let uses = uses_in_settings(&service, &old, &guess.iter().map(|(name, _)| *name).collect());
        let confirmed = infer(&uses, &mut values, &|name| name != "OF_FLOW");
        confirmed.iter().filter_map(|name| Some(format!("{name}={}", values.get(*name)?))).collect()
    }

    #[test]
    fn the_containers_show_the_variables_without_the_old_dotenv() {
        let service = json!({
            "environment": ["URL=pg://${USER}:${PASSWORD}@db", "PGUSER=$USER", "VAT", "A=${OF_FLOW}"],
            "ports": ["${PORT:-8080}:80", {"target": 443, "published": "${TLS}"}], "command": "till --mode \"${MODE}\"",
        });
        let old = json!({
            "environment": {"URL": "pg://ulm:a@b:c@db", "PGUSER": "ulm", "VAT": "7", "A": "other"},
            "ports": ["8081:80", "8443:443"], "command": ["till", "--mode", "self service"],
        });
        let expected = ["MODE=self service", "PASSWORD=a@b:c", "PORT=8081", "TLS=8443", "USER=ulm", "VAT=7"];
        assert_eq!(recover(service, old, &[("USER", "shop"), ("PASSWORD", "changeme"), ("OF_FLOW", "1")]), expected);
    }

    #[test]
    fn the_containers_overrule_an_edited_dotenv_but_one_overridden_use_does_not() {
        let service = json!({"env_file": [{"path": ".env"}], "environment": {"A": "${VAT}", "B": "${VAT}"}});
        let old = json!({"environment": {"A": "0", "B": "7", "VAT": "7", "GREETING": "Servus"}});
        assert_eq!(
            recover(service, old, &[("VAT", "7"), ("GREETING", "Moin"), ("LATER", "1")]),
            ["GREETING=Servus", "VAT=7"]
        );
    }
}
