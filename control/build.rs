//! Prepares the dashboard's files for the binary: joins its modules into one script, and compresses each file.
//!
//! A browser spends more time on requesting forty small modules than on everything else before the first screen.

use flate2::Compression;
use flate2::read::GzEncoder;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const UI: &str = "ui";
/// The module that the page loads. It is served together with all that it imports.
const ENTRY: &str = "app.js";
/// The files that are served unchanged.
const FILES: [&str; 8] = [
    "icon.svg",
    "index.html",
    "style.css",
    "vendor/hooks.mjs",
    "vendor/htm.mjs",
    "vendor/preact.mjs",
    "vendor/LICENSE-htm",
    "vendor/LICENSE-preact",
];
/// The declarations that a module may export. Exports are copied once, so a `let` would not work.
const DECLARATIONS: [&str; 5] = ["const ", "class ", "function ", "async function ", "async function* "];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={UI}");
    let dir = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::create_dir_all(dir.join("vendor"))?;
    let compress = |name: &str, content: &[u8]| {
        io::copy(&mut GzEncoder::new(content, Compression::best()), &mut File::create(dir.join(format!("{name}.gz")))?)
    };
    for name in FILES {
        compress(name, &fs::read(Path::new(UI).join(name))?)?;
    }
    let mut bundle = Bundle { script: "export const modules = {};\n".to_owned(), ..Bundle::default() };
    bundle.add(ENTRY)?;
    compress(ENTRY, bundle.script.as_bytes())?;
    let entries = FILES.iter().chain([&ENTRY]).map(|name| format!("(\"{name}\", include_bytes!(\"{name}.gz\")),"));
    fs::write(dir.join("dashboard_files.rs"), format!("&[{}]", entries.collect::<String>()))
}

/// A script in which each module is a block that stores its exports in `modules`, under its path.
#[derive(Default)]
struct Bundle {
    script: String,
    added: Vec<String>,
    /// The modules whose imports are being added.
    importers: Vec<String>,
}

impl Bundle {
    /// Appends a module after those that it imports. Panics if it uses a form that a block cannot express.
    fn add(&mut self, path: &str) -> io::Result<()> {
        if self.added.iter().any(|added| added == path) {
            return Ok(());
        }
        assert!(!self.importers.iter().any(|importer| importer == path), "import cycle: {:?}", self.importers);
        self.importers.push(path.to_owned());
        let mut lines = Vec::new();
        let mut exports = Vec::new();
        let source = fs::read_to_string(Path::new(UI).join(path))?;
        for line in source.lines() {
            if let Some(import) = line.strip_prefix("import ") {
                let parts = import.strip_suffix("\";").and_then(|import| import.split_once(" from \""));
                let (names, specifier) = parts.unwrap_or_else(|| panic!("{path}: unsupported import: {line}"));
                let module = self.import(path, specifier)?;
                lines.push(format!("const {} = {module};", binding_pattern(names)));
            } else if let Some(declaration) = line.strip_prefix("export ") {
                exports
                    .push(declared_name(declaration).unwrap_or_else(|| panic!("{path}: unsupported export: {line}")));
                lines.push(declaration.to_owned());
            } else {
                lines.push(line.to_owned());
            }
        }
        self.script += &format!("{{\n{}\nmodules[\"{path}\"] = {{ {} }};\n}}\n", lines.join("\n"), exports.join(", "));
        self.added.extend(self.importers.pop());
        Ok(())
    }

    /// Adds the module that `importer` names, and returns an expression for its exports.
    fn import(&mut self, importer: &str, specifier: &str) -> io::Result<String> {
        let path = match (specifier.split_once('/'), importer.rsplit_once('/')) {
            (Some((".", name)), Some((dir, _))) => format!("{dir}/{name}"),
            (Some((".", name)), None) | (Some(("..", name)), Some(_)) => name.to_owned(),
            _ => return Ok(self.import_library(specifier)),
        };
        self.add(&path)?;
        Ok(format!("modules[\"{path}\"]"))
    }

    /// Imports a library that the page's import map resolves, and returns the variable that holds its exports.
    fn import_library(&mut self, specifier: &str) -> String {
        let variable = format!("library_{}", specifier.replace('/', "_"));
        let statement = format!("import * as {variable} from \"{specifier}\";\n");
        if !self.script.contains(&statement) {
            self.script.insert_str(0, &statement);
        }
        variable
    }
}

/// Converts the names of an import, `{ a, b as c }` or a default `d`, to a destructuring pattern.
fn binding_pattern(names: &str) -> String {
    if names.starts_with('{') { names.replace(" as ", ": ") } else { format!("{{ default: {names} }}") }
}

fn declared_name(declaration: &str) -> Option<&str> {
    let rest = DECLARATIONS.iter().find_map(|keywords| declaration.strip_prefix(keywords))?;
    rest.split([' ', '(']).next()
}
