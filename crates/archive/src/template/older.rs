//! Templates of flows below syntax level 9, which older workers may run too.
//!
//! Most of them mean the same in both syntaxes. They are rendered in the extended one, which also handles text that is
//! given for a numeric argument. The others come from releases before level 9. They keep their results, so that
//! upgrading a worker does not change a running service, and the user is warned.

use super::engine::Syntax;
use super::{Inputs, MAX_SOURCE_BYTES, RenderError, Rendered, TemplateError, Templates};
use crate::{ArchiveError, Limits, link, manifest};
use longshore_wire::Runtime;
use longshore_wire::app::{Flow, MANIFEST_NAME};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{Read, Seek};
use std::path::Path;

type Arguments = BTreeMap<String, serde_json::Value>;

/// The warning for a template that may give a wrong result.
const POSSIBLY_WRONG: &str = "an older release packed this app, so `\"false\" | bool` is true, and a label that is \
                              compared or multiplied is not read as a number; deploy the app from its directory";
/// The warning for a task whose templates have given a wrong result.
const WRONG: &str = "a template gives a wrong value for `| bool` or for text used as a number, because an older \
                     release packed the app; deploy it again from its directory";

impl Templates<'_> {
    /// Renders the templates of a flow below syntax level 9.
    pub(super) fn render_older(&self, inputs: &Inputs) -> Result<Rendered, TemplateError> {
        let defaults = self.default_args().unwrap_or_else(|| inputs.args.clone());
        if self.outdated_warnings(defaults)?.is_empty() {
            return self.render_in(Syntax::Extended, inputs);
        }
        let mut rendered = self.render_in(Syntax::Original, inputs)?;
        if !self.render_in(Syntax::Extended, inputs).is_ok_and(|right| right == rendered) {
            rendered.warning = Some(WRONG.to_owned());
        }
        Ok(rendered)
    }

    /// Reads the defaults of the flow's arguments from the manifest of the unpacked app.
    fn default_args(&self) -> Option<Arguments> {
        let json = fs::read(self.dir.join(MANIFEST_NAME)).ok()?;
        Some(manifest::parse(&json, &Limits::default()).ok()?.flows.remove(self.flow)?.args)
    }

    /// Returns a warning for each template that would need the extended syntax if it were packed now.
    fn outdated_warnings(&self, defaults: Arguments) -> Result<Vec<String>, TemplateError> {
        let context = Inputs { args: defaults, ..Inputs::default() }.context();
        let mut warnings = Vec::new();
        self.try_for_each(Syntax::Original, |engine, template, source| {
            if engine.compile(source)?.needs_extended_syntax(&context) {
                warnings.push(self.with_location(template, RenderError::from(POSSIBLY_WRONG.to_owned())).0);
            }
            Ok(())
        })?;
        Ok(warnings)
    }
}

/// Returns a warning for each template of an archive that may give a wrong result because of the release that packed
/// it. The template files are extracted into `scratch_dir`.
///
/// # Errors
/// Fails if the archive is invalid, or if a file cannot be written.
pub fn outdated_archive_warnings(
    mut archive: impl Read + Seek,
    scratch_dir: &Path,
) -> Result<Vec<String>, ArchiveError> {
    let limits = Limits::default();
    let manifest = crate::peek(&mut archive, &limits)?;
    let by_path: HashMap<_, _> = manifest.files.iter().map(|file| (file.path.as_str(), file)).collect();
    let template_paths = |flow: &Flow| -> BTreeMap<String, String> {
        let files = flow.settings.files.iter();
        files.filter_map(|(name, path)| Some((name.clone(), link::resolve(&by_path, path)?))).collect()
    };
    let flows: Vec<_> = manifest
        .flows
        .iter()
        .filter(|(_, flow)| Syntax::of_level(flow.settings.syntax_level) == Syntax::Original)
        .map(|(name, flow)| (name, flow, template_paths(flow)))
        .collect();
    let paths: BTreeSet<&String> = flows.iter().flat_map(|(.., files)| files.values()).collect();
    if !paths.is_empty() {
        archive.rewind().map_err(|error| ArchiveError::io("the archive", error))?;
        crate::read::read(archive, &limits, |file| {
            if !paths.contains(&file.path) || file.size > MAX_SOURCE_BYTES {
                return Ok(None);
            }
            let path = scratch_dir.join(&file.path);
            let created = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| File::create(&path));
            created.map(Some).map_err(|error| ArchiveError::io(path.display(), error))
        })?;
    }
    let warnings = flows.iter().flat_map(|(name, flow @ Flow { settings, args, .. }, files)| {
        let templates = Templates {
            adopt: None,
            dir: scratch_dir,
            flow: name,
            executable: settings
                .entry
                .first()
                .filter(|_| manifest.runtime_of(flow) == &Runtime::Exec)
                .map(String::as_str),
            probe: settings.health.as_ref().map(|health| &health.probe),
            env: &settings.env,
            files,
            serves: &settings.serves,
            syntax_level: settings.syntax_level,
        };
        // A worker reports a template that cannot be read or compiled.
        let warnings = templates.outdated_warnings(args.clone()).unwrap_or_default();
        warnings.into_iter().map(move |warning| format!("flow '{name}': {warning}"))
    });
    Ok(warnings.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PackOptions, PackReport, pack};
    use longshore_wire::level::SAFE_CHANGES;
    use std::io::Cursor;

    /// Packs an app with the argument `size = 4` and this template, and leaves its manifest in `dir`, as unpacking does.
    fn pack_template(dir: &Path, template: &str) -> (PackReport, Vec<u8>) {
        let app = "name = 'a'\n[flows.main]\nentry = ['/bin/true']\nargs.size = 4\nfiles.a = 'conf/a.j2'";
        fs::write(dir.join("app.toml"), app).unwrap();
        fs::create_dir(dir.join("conf")).unwrap();
        fs::write(dir.join("conf/a.j2"), template).unwrap();
        let mut archive = Vec::new();
        let report = pack(dir, &PackOptions::default(), &mut archive).unwrap();
        fs::write(dir.join(MANIFEST_NAME), serde_json::to_vec(&report.manifest).unwrap()).unwrap();
        (report, archive)
    }

    /// Renders an expression with text for `size`, at this syntax level or else at the one that packing chooses.
    fn render(expression: &str, size: &str, syntax_level: Option<u32>) -> Result<Rendered, TemplateError> {
        let dir = tempfile::tempdir().unwrap();
        let (report, _) = pack_template(dir.path(), &format!("{{{{ {expression} }}}}"));
        let settings = &report.manifest.flows["main"].settings;
        let templates = Templates {
            adopt: None,
            dir: dir.path(),
            flow: "main",
            executable: None,
            probe: None,
            env: &settings.env,
            files: &settings.files,
            serves: &settings.serves,
            syntax_level: syntax_level.unwrap_or(settings.syntax_level),
        };
        let args = [("size".to_owned(), size.into())].into();
        templates.render(&Inputs { labels: "cores=2, debug=false".parse().unwrap(), args, ..Inputs::default() })
    }

    #[test]
    fn text_for_a_numeric_argument_is_read_as_a_number_or_is_an_error() {
        for (expression, expected) in
            [("args.size > 8", "false"), ("args.size * 2", "4"), ("args.size is even", "true")]
        {
            assert_eq!(render(expression, "02", None).unwrap().files["a"], expected, "{expression}");
            assert!(render(expression, "8GB", None).is_err(), "{expression}");
        }
        assert_eq!(render("args.size", "8GB", None).unwrap().files["a"], "8GB");
    }

    #[test]
    fn constants_and_sorted_lists_do_not_order_text_after_numbers() {
        for (expression, expected, needs_level_9) in [
            ("'2' > 8", "false", true),
            ("'ü' ~ (-1 < '2' <= 2.5 and 8 > '2')", "üTrue", true),
            ("[labels.cores, 8, 1] | sort", "[1, 2, 8]", true),
            ("['2', 8, 1] | sort(reverse=true)", "[8, 2, 1]", true),
            ("[labels.cores, '10'] | sort | join(' ')", "10 2", false),
            ("labels | sort | join(' ')", "cores debug", false),
            ("'2 > 8' ~ ('b' > 'a')", "2 > 8True", false),
        ] {
            assert_eq!(render(expression, "", None).unwrap().files["a"], expected, "{expression}");
            let (report, _) = pack_template(tempfile::tempdir().unwrap().path(), &format!("{{{{ {expression} }}}}"));
            assert_eq!(report.manifest.level() == SAFE_CHANGES, needs_level_9, "{expression}");
        }
        assert!(render("[labels.debug, 8] | sort", "", None).is_err());
    }

    #[test]
    fn a_task_of_an_older_archive_warns_only_if_a_value_is_wrong() {
        for (expression, warning) in [("labels.debug | bool", Some(WRONG)), ("labels.cores > 1", None)] {
            let rendered = render(expression, "", Some(0)).unwrap();
            assert_eq!((rendered.files["a"].as_str(), rendered.warning.as_deref()), ("true", warning));
        }
    }

    #[test]
    fn an_older_archive_is_reported_with_its_template() {
        let warnings = |archive: &[u8]| {
            outdated_archive_warnings(Cursor::new(archive), tempfile::tempdir().unwrap().path()).unwrap()
        };
        let packed = |template| pack_template(tempfile::tempdir().unwrap().path(), template);
        assert!(warnings(&packed("{{ args.size > 8 }}").1).is_empty());
        let (report, mut archive) = packed("{{ labels.debug | bool }}");
        assert!(report.warnings.is_empty() && warnings(&archive).is_empty());
        // Older releases recorded no syntax level.
        let field = archive.windows(12).position(|bytes| bytes == b"syntax_level").unwrap();
        let digit = field + archive[field..].iter().position(u8::is_ascii_digit).unwrap();
        archive[digit] = b'0';
        assert_eq!(warnings(&archive), [format!("flow 'main': app.toml: files.a: {POSSIBLY_WRONG}")]);
    }
}
