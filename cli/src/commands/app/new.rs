//! `longshore app new`: creates an app from one of the built-in examples.

mod library;

use crate::args::app::{New, Template};
use crate::error::{CliError, Exit};
use crate::output::{self, Format};
use anyhow::Context as _;
use longshore_wire::app::check_name;
use longshore_wire::job::handler;
use serde::Serialize;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// An app from the `examples` directory, embedded in the binary.
struct Example {
    /// The name of the example app.
    name: &'static str,
    /// The relative path and content of each file.
    files: &'static [(&'static str, &'static str)],
}

/// The JSON output of `longshore app new`.
#[derive(Serialize)]
struct NewAppOutput {
    app: String,
    dir: String,
    files: Vec<&'static str>,
}

macro_rules! example {
    ($name:literal: $($file:literal),+) => {
        Example { name: $name, files: &[$(($file, include_str!(concat!("../../../../examples/", $name, "/", $file)))),+] }
    };
}

/// Returns the embedded example app for a template.
fn example(template: Template) -> Example {
    match template {
        Template::Shell => example!("greeter": "app.toml", "greet.sh", "answer.sh"),
        Template::Python => example!("hello-python": "app.toml", "main.py"),
        Template::Rust => example!("hello-rust": "app.toml", "Cargo.toml", "src/main.rs", ".gitignore"),
        Template::Troy => example!("thermostat": "main.troy"),
    }
}

/// Runs `longshore app new`: writes the template's files to a new or empty directory.
pub(super) fn new(args: &New, format: Format) -> anyhow::Result<()> {
    let example = example(args.template);
    let app = app_name(&args.dir)?;
    let dir = args.dir.display();
    if fs::read_dir(&args.dir)
        .is_ok_and(|entries| entries.flatten().any(|entry| !longshore_archive::is_metadata(&entry.file_name())))
    {
        return Err(
            CliError::new(Exit::Conflict, format!("{dir} is not empty; choose a new or empty directory")).into()
        );
    }
    let (in_repository, in_app) = library::EXAMPLE_PATH;
    let adapt = |text: &str| text.replace(example.name, &app).replace(in_repository, in_app);
    let own = example.files.iter().map(|(file, text)| ((*file).to_owned(), adapt(text)));
    let vendored = if matches!(args.template, Template::Rust) { library::files()? } else { Vec::new() };
    let mut files: Vec<&str> = example.files.iter().map(|(file, _)| *file).collect();
    files.extend((!vendored.is_empty()).then_some(in_app));
    for (file, text) in own.chain(vendored) {
        let path = args.dir.join(file);
        write_new_file(&path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    if format == Format::Json {
        return output::json(&NewAppOutput { app, dir: dir.to_string(), files });
    }
    let binary = output::binary_name();
    output::message(&format!("Wrote the app {app} to {dir}: {}\n", files.join(", ")));
    output::message(&format!("Try it on this machine:\n\n  {binary} dev {dir}\n"));
    let source = toml::Value::from(dir.to_string());
    output::message(&format!(
        "To run it on a cluster, add it to fleet.toml, and run `{binary} apply -f fleet.toml`:\n\n  [flows.{app}]\n  app = {source}"
    ));
    Ok(())
}

/// Derives a valid app name from the directory's name.
fn app_name(dir: &Path) -> anyhow::Result<String> {
    let name = std::path::absolute(dir)?.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = name.replace(|character: char| !character.is_ascii_alphanumeric() && character != '_', "-");
    let name = name.trim_matches(['-', '_']);
    check_name("app", name)
        .map_err(|reason| CliError::usage(format!("{reason}; choose a different directory name")))?;
    // These names are reserved for the workers' built-in request handlers.
    Ok(if [handler::ECHO, handler::NODE].contains(&name) { format!("{name}-app") } else { name.to_owned() })
}

/// Creates a file and its parent directories. Fails if the file exists. A script with a shebang is made executable.
fn write_new_file(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mode = if text.starts_with("#!/") { 0o777 } else { 0o666 };
    File::options().write(true).create_new(true).mode(mode).open(path)?.write_all(text.as_bytes())
}
