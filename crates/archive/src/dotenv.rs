//! The `.env` of a Compose project, as a list of statements. Only Compose evaluates them, and takes their bytes in any
//! encoding.

use crate::interpolation::variables_in;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

pub(crate) const DOTENV_FILE: &str = ".env";

/// It may hold passwords, and so lacks `Debug`.
#[derive(Default, Clone, PartialEq, Eq)]
pub struct Dotenv(pub Vec<u8>);

/// A definition, a comment or an empty line. Only a quoted value has more than one line.
struct Statement<'a> {
    /// Without the final line feed.
    text: &'a [u8],
    name: Option<&'a str>,
    /// The part of `text` in which Compose replaces variables.
    interpolated: &'a [u8],
    /// Why Compose would reject or misread it.
    fault: Option<&'static str>,
}

impl Dotenv {
    /// Reads the file in this directory, if there is one. Blocks.
    pub fn read(dir: &Path) -> Option<Self> {
        fs::read(dir.join(DOTENV_FILE)).ok().map(Self)
    }

    /// Iterates over its statements, without their final line feeds.
    pub fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.statements().map(|statement| statement.text)
    }

    /// Returns a text that differs for different bytes, so that no change goes unnoticed.
    pub fn text(&self) -> String {
        let chunks = self.0.utf8_chunks();
        chunks.flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().copied().map(char::from))).collect()
    }

    /// Iterates over the variables that it defines.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.statements().filter_map(|statement| statement.name)
    }

    pub fn defines(&self, variable: &str) -> bool {
        self.names().any(|name| name == variable)
    }

    /// Returns the number of the first line that Compose would reject or misread, and the remedy.
    pub fn find_fault(&self) -> Option<(usize, &'static str)> {
        let mut line = 1;
        self.statements().find_map(|statement| {
            let first = line;
            line += statement.text.split(|byte| *byte == b'\n').count();
            Some((first, statement.fault?))
        })
    }

    /// Returns the variables that the definitions of each variable read.
    pub fn inputs(&self) -> BTreeMap<&str, BTreeSet<String>> {
        let mut inputs = BTreeMap::<_, BTreeSet<_>>::new();
        for statement in self.statements() {
            if let Some(name) = statement.name {
                inputs.entry(name).or_default().extend(statement.inputs());
            }
        }
        inputs
    }

    /// Returns this file followed by the definitions of `site`, and by ones that take `inherited` from Compose's
    /// environment. So a service with `env_file: .env` gets the values that interpolation uses.
    ///
    /// The values that the app derives from a variable follow the site. A site's definition that reads no variable of
    /// either file takes the place of the app's. After any other, the app's definitions that depend on it are repeated.
    pub fn merge<'a>(&self, site: &Self, inherited: impl IntoIterator<Item = &'a str>) -> Self {
        let of_app = BTreeSet::from_iter(self.names());
        let defined = &of_app | &BTreeSet::from_iter(site.names());
        let mut in_place = BTreeMap::new();
        for (name, statement) in site.statements().filter_map(|it| Some((it.name?, it))) {
            if of_app.contains(name) && statement.inputs().iter().all(|input| !defined.contains(input.as_str())) {
                in_place.insert(name, statement.text);
            } else {
                in_place.remove(name);
            }
        }
        let replaced = |it: &Statement| it.name.and_then(|name| in_place.get(name)).copied();
        let appended = site.statements().filter(|it| it.name.is_some() && replaced(it).is_none());
        let of_site = BTreeSet::from_iter(site.names());
        let derived = self.statements().filter_map(|it| Some((it.name?, it.inputs(), it.text)));
        let derived = Vec::from_iter(derived.filter(|(name, inputs, _)| {
            !inputs.is_empty() && !of_site.contains(name) && !inputs.iter().any(|input| input == name)
        }));
        let is_read = BTreeSet::from_iter(derived.iter().flat_map(|(_, inputs, _)| inputs).map(String::as_str));
        let mut lines = Vec::new();
        for statement in appended {
            lines.push(statement.text.to_vec());
            let mut changed = BTreeSet::from_iter(statement.name);
            for (name, inputs, text) in derived.iter().filter(|_| statement.name.is_some_and(|it| is_read.contains(it)))
            {
                if inputs.iter().any(|input| changed.contains(input.as_str())) {
                    changed.insert(name);
                    lines.push(text.to_vec());
                }
            }
        }
        lines.extend(inherited.into_iter().map(|name| format!("{name}=${{{name}}}").into_bytes()));
        if lines.is_empty() && in_place.is_empty() {
            return self.clone();
        }
        let own = self.statements().map(|it| replaced(&it).unwrap_or(it.text));
        Self(own.chain(lines.iter().map(Vec::as_slice)).flat_map(|line| [line, b"\n"]).flatten().copied().collect())
    }

    /// Returns a value as a definition writes it. Each `$` of `escaped` is doubled, unless it begins a variable.
    pub fn quote(escaped: &str) -> String {
        if escaped.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.,:/@+%".contains(&byte)) {
            return escaped.to_owned();
        }
        let escapes = [('\\', r"\\"), ('"', "\\\""), ('\n', r"\n"), ('\r', r"\r")];
        format!("\"{}\"", escapes.iter().fold(escaped.to_owned(), |text, (from, to)| text.replace(*from, to)))
    }

    fn statements(&self) -> impl Iterator<Item = Statement<'_>> {
        // Compose skips this mark, and decodes nothing.
        let mut rest = self.0.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.0);
        std::iter::from_fn(move || {
            let statement = (!rest.is_empty()).then(|| Statement::parse(rest))?;
            rest = rest.get(statement.text.len() + 1..).unwrap_or_default();
            Some(statement)
        })
    }
}

impl<'a> Statement<'a> {
    /// Parses the statement at the start of `bytes`.
    fn parse(bytes: &'a [u8]) -> Self {
        let end_of_line = |from: usize| from + bytes[from..].iter().take_while(|byte| **byte != b'\n').count();
        let line = &bytes[..end_of_line(0)];
        let head = line.split(|byte| matches!(byte, b'=' | b':')).next().unwrap_or_default();
        let name = str::from_utf8(head).ok().filter(|head| !head.contains('#'));
        let words = name.map_or(0, |head| head.split_whitespace().skip_while(|word| *word == "export").count());
        let has_lone_return = line.trim_ascii_end().contains(&b'\r');
        let fault =
            (words > 1).then_some("write NAME=VALUE").or(has_lone_return.then_some("end lines with a line feed"));
        let name = name.and_then(|head| head.split_whitespace().last());
        let value = line.get(head.len() + 1..).filter(|_| name.is_some()).unwrap_or_default().trim_ascii_start();
        let Some(quote @ (b'"' | b'\'')) = value.first() else {
            let comment = value.windows(2).position(|pair| pair == b" #");
            return Self { text: line, name, interpolated: &value[..comment.unwrap_or(value.len())], fault };
        };
        let start = line.len() - value.len() + 1;
        let mut end = start;
        while bytes.get(end).is_some_and(|byte| byte != quote) {
            end += if bytes[end] == b'\\' { 2 } else { 1 };
        }
        let fault = fault.or((end >= bytes.len()).then_some("close the quote"));
        let end = end.min(bytes.len());
        Self {
            text: &bytes[..end_of_line(end)],
            name,
            interpolated: if *quote == b'"' { &bytes[start..end] } else { b"" },
            fault,
        }
    }

    fn inputs(&self) -> Vec<String> {
        variables_in(&String::from_utf8_lossy(self.interpolated)).map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge(app: &str, site: &str, inherited: &[&str]) -> String {
        Dotenv(app.into()).merge(&Dotenv(site.into()), inherited.iter().copied()).text()
    }

    #[test]
    fn a_file_sets_the_same_variables_in_utf_8_and_in_latin_1() {
        let latin_1 = b"export CITY = M\xfcnchen\n# VAT=7\nCOMPOSE_FILE: a\n";
        for content in ["\u{feff}export CITY = München\n# VAT=7\nCOMPOSE_FILE: a\n".as_bytes(), latin_1] {
            let dotenv = Dotenv(content.to_vec());
            assert_eq!(Vec::from_iter(dotenv.names()), ["CITY", "COMPOSE_FILE"]);
            assert!(dotenv.text().contains("München") && dotenv.lines().count() == 3);
        }
    }

    #[test]
    fn what_the_app_derives_from_a_variable_follows_the_site() {
        let app = "VAT=19\nNOTE=\"a \\\"\nVAT=0\"\nLINE=vat ${VAT}\nFLAGS=-a";
        let site = "# Ulm\r\nFLAGS=${FLAGS} -b\r\nVAT='7$'\r\nNEW=1";
        let expected =
            "VAT='7$'\r\nNOTE=\"a \\\"\nVAT=0\"\nLINE=vat ${VAT}\nFLAGS=-a\nFLAGS=${FLAGS} -b\r\nNEW=1\nKEY=${KEY}\n";
        assert_eq!(merge(app, site, &["KEY"]), expected);
        assert_eq!(merge("KEY=sample\n", "KEY=${SECRET:?no value}", &[]), "KEY=${SECRET:?no value}\n");
        let derived = merge("URL=sample\nDIRECT=${URL}", "URL=${PASSWORD}@db\nPASSWORD=1\nDB=${DIRECT}", &[]);
        assert_eq!(derived, "URL=sample\nDIRECT=${URL}\nURL=${PASSWORD}@db\nDIRECT=${URL}\nPASSWORD=1\nDB=${DIRECT}\n");
        assert_eq!(merge(app, "# nothing\n", &[]), app);
    }

    #[test]
    fn a_fault_has_its_line() {
        for (text, line) in [
            ("export A=1\r\n\n# a b\nB='x\ny' # c\n", None),
            ("B='x\ny'\nVAT 7\n", Some(3)),
            ("A=1\nVAT=\"7\n", Some(2)),
            ("# Ulm\rVAT=7\r", Some(1)),
        ] {
            assert_eq!(Dotenv(text.into()).find_fault().map(|(line, _)| line), line, "{text}");
        }
    }

    #[test]
    fn a_value_is_quoted_only_if_it_must_be() {
        assert_eq!(["7", "", "a #b", "\"\\\n$$"].map(Dotenv::quote), ["7", "", "\"a #b\"", r#""\"\\\n$$""#]);
    }
}
