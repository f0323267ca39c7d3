//! Guesses whether a value is a password or a key. A wrong yes costs a secret or a line in `app.toml`, and a wrong no puts a
//! password into git, so the guess leans to yes.

use std::collections::HashSet;
use std::path::Path;

/// A name that contains one of these is that of a credential.
const NAME_PARTS: [&str; 14] = [
    "pass",
    "pwd",
    "secret",
    "token",
    "key",
    "credential",
    "auth",
    "private",
    "salt",
    "pepper",
    "licen",
    "signing",
    "kennwort",
    "hook",
];
/// These are too short to be looked for inside other words.
const NAME_WORDS: [&str; 9] = ["pw", "pin", "psk", "dsn", "jwt", "otp", "sig", "cred", "creds"];
/// Words that only happen to contain one of [`NAME_PARTS`].
const HARMLESS_WORDS: [&str; 7] = ["keyboard", "keycloak", "keymap", "author", "passive", "bypass", "passthrough"];
/// A name that ends with one of these says something about a credential, as `TOKEN_TTL` does, or is a directive of nginx.
const HARMLESS_ENDINGS: [&str; 13] = [
    "_dir",
    "_file",
    "_host",
    "_length",
    "_method",
    "_mode",
    "_path",
    "_port",
    "_timeout",
    "_ttl",
    "cgi_pass",
    "proxy_pass",
    "sgi_pass",
];
/// These announce a password anywhere in a line, as in SQL, PHP or a `.netrc`.
const ANNOUNCING_ENDINGS: [&str; 4] = ["password", "passwd", "passphrase", "authorization"];
/// The values of switches, such as `AUTH_ENABLED`.
const SWITCHES: [&str; 6] = ["true", "false", "yes", "no", "on", "off"];
/// A file whose name ends with one of these is a credential as a whole.
const KEY_FILE_ENDINGS: [&str; 18] = [
    ".git-credentials",
    ".htpasswd",
    ".jks",
    ".key",
    ".keystore",
    ".netrc",
    ".npmrc",
    ".p12",
    ".pfx",
    ".pgpass",
    ".pypirc",
    ".secret",
    ".tfstate",
    ".tfvars",
    ".token",
    "id_ecdsa",
    "id_ed25519",
    "id_rsa",
];
/// These mark a `.env` file as a sample.
const SAMPLE_ENDINGS: [&str; 4] = [".example", ".sample", ".template", ".dist"];
/// How many words apart a program and its password, or a name and its value, are still related. Without a limit, the
/// search would be quadratic in the length of a line.
const MAX_WORD_DISTANCE: usize = 32;
/// Generated keys are at least this long.
const MIN_RANDOM_CHARS: usize = 16;

/// Whether a value looks like a password, by its name or by its form.
pub fn is_credential(name: &str, value: &str) -> bool {
    let is_switch = value.is_empty() || SWITCHES.contains(&value.to_lowercase().as_str());
    !is_switch && (is_credential_name(name) || contains_credential(value))
}

/// Whether a variable, a key or an option has the name of a credential.
pub fn is_credential_name(name: &str) -> bool {
    let name = name.to_lowercase();
    let mut words = name.split(|letter: char| !letter.is_ascii_alphabetic()).filter(|it| !HARMLESS_WORDS.contains(it));
    words.any(|word| NAME_WORDS.contains(&word) || NAME_PARTS.iter().any(|part| word.contains(part)))
        && !HARMLESS_ENDINGS.iter().any(|ending| name.replace('-', "_").ends_with(ending))
}

/// Whether a word of a command is a password, by the words before it.
pub fn is_credential_argument(earlier: &[&str], word: &str) -> bool {
    let nearby = || earlier.iter().rev().take(MAX_WORD_DISTANCE);
    let runs = |programs: &[&str]| nearby().any(|it| programs.iter().any(|program| it.contains(program)));
    let is_password = match earlier.last().copied().unwrap_or_default() {
        _ if word.starts_with("-p") => word.len() > 2 && runs(&["mysql", "mariadb"]),
        "-a" => runs(&["redis", "valkey"]),
        "-P" => runs(&["mosquitto"]),
        "-p" => runs(&["mongo", "sshpass"]),
        "-u" | "--user" => word.contains(':') && runs(&["curl"]),
        flag => flag.starts_with('-') && !flag.contains('=') && is_credential_name(flag),
    };
    is_password && is_literal(word.strip_prefix("-p").unwrap_or(word))
}

/// Returns what can be searched of a file. A password is in ASCII even if the file is in an old encoding.
pub fn readable_text(content: &[u8]) -> String {
    let text = longshore_input::decode_lossy(content);
    let is_binary = text.contains('\0') && text.contains(char::REPLACEMENT_CHARACTER);
    if is_binary { String::new() } else { text.into_owned() }
}

/// Whether a text has a credential somewhere in it.
pub fn contains_credential(text: &str) -> bool {
    text.lines().any(line_has_credential)
}

/// Whether a file has a name that commonly holds credentials, such as `.env` or `id_rsa`.
pub(crate) fn is_credential_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let is_env = name.ends_with(".env") || [".env.", ".env-", ".env_", ".envrc"].iter().any(|it| name.starts_with(it));
    (is_env && !SAMPLE_ENDINGS.iter().any(|it| name.ends_with(it))) || is_key_file(&name)
}

fn is_key_file(path: &str) -> bool {
    KEY_FILE_ENDINGS.iter().any(|ending| path.ends_with(ending))
}

/// A place in a site's file that seems to hold a credential.
pub struct Finding<'a> {
    /// The entry of `plain` in `app.toml` that says otherwise: the line's key, or else the file's path.
    pub name: String,
    pub(crate) number: usize,
    /// Empty for a binary file.
    pub(crate) line: &'a str,
}

/// Searches a file of a site directory that is not empty. `text` is its [`readable_text`].
pub fn find_in_site_file<'a>(path: &str, text: &'a str) -> Vec<Finding<'a>> {
    let has_private_key = text.contains("PRIVATE KEY");
    if text.contains("CERTIFICATE-----") && !has_private_key {
        return Vec::new();
    }
    let file_name = path.rsplit('/').next().unwrap_or(path);
    let is_key = is_key_file(file_name);
    if is_key && text.is_empty() {
        return vec![Finding { name: path.to_owned(), number: 1, line: "" }];
    }
    // As in `secrets/db.txt`, whose one word is the password.
    let is_bare_value = text.split_whitespace().count() == 1
        && !text.contains(['=', '{', '#'])
        && (is_credential_name(file_name) || path.contains("/secrets/"));
    let mut found = Vec::new();
    // With a lone carriage return as the line ending, the first key would stand for all values.
    let lines = text.lines().enumerate().flat_map(|(index, line)| line.split('\r').map(move |line| (index, line)));
    for (index, line) in lines {
        let is_value = (is_key || is_bare_value) && !line.trim().is_empty() && !line.starts_with('#');
        if is_value || line_has_credential(line) {
            let key = key_of(line).filter(|_| !is_value && !has_private_key);
            found.push(Finding { name: key.unwrap_or(path).to_owned(), number: index + 1, line });
        }
    }
    found
}

/// Returns the name to which a line assigns one value. It is printed, so it must not be a value itself.
fn key_of(line: &str) -> Option<&str> {
    let (head, value) = line.split_once(['=', ':'])?;
    let key =
        head.trim_start_matches(['#', '-', ' ', '\t']).trim_start_matches("export ").trim_matches([' ', '"', '\'']);
    let is_name = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    let is_single = !value.trim_start().starts_with(['[', '{', '=']) && !value.trim().is_empty();
    (is_name && is_single && !is_random(key)).then_some(key)
}

fn line_has_credential(line: &str) -> bool {
    // What follows in `${NAME:?message}` is no value.
    let line = line.split_once(":?").filter(|(head, _)| head.contains("${")).map_or(line, |(head, _)| head);
    let is_separator = |letter: char| letter.is_whitespace() || "\"'`,;&?<>()[]".contains(letter);
    let words = Vec::from_iter(line.split(is_separator).filter(|word| !word.is_empty()));
    // As in `password = x`, `"password": "x"`, `--password x`, `requirepass x` and `<password>x`.
    let is_comment = line.trim_start().starts_with('#');
    let tags = HashSet::<&str>::from_iter(line.split('<').skip(1).filter_map(|rest| Some(rest.split_once('>')?.0)));
    let is_named = |index: usize| {
        let (name, rest) = words[index].split_once(['=', ':']).unwrap_or((words[index], ""));
        let later = words[index + 1..].iter().take(MAX_WORD_DISTANCE).map(|it| it.trim_matches(['=', ':']));
        let mut following = [rest].into_iter().chain(later);
        let is_assigned =
            words[index].contains(['=', ':']) || words.get(index + 1).is_some_and(|it| it.starts_with(['=', ':']));
        let is_announced = ANNOUNCING_ENDINGS.iter().any(|ending| name.to_lowercase().ends_with(ending));
        let is_key = is_assigned || (!is_comment && (is_announced || index == 0 || tags.contains(name)));
        is_key && is_credential_name(name) && following.find(|it| !it.is_empty()).is_some_and(is_literal)
    };
    let is_argument = |index: usize| !is_comment && is_credential_argument(&words[..index], words[index]);
    line.contains("PRIVATE KEY")
        || line.to_lowercase().contains("identified by")
        || (0..words.len()).any(|index| is_named(index) || is_argument(index))
        || words.iter().any(|word| has_credential_form(word))
        // The password in a URL may have separators.
        || line.split_whitespace().any(|word| word.contains("://") && has_user_password(word))
}

/// Whether a word is a value, and neither a switch nor a reference to a value, such as the path of a key.
fn is_literal(word: &str) -> bool {
    let is_variable =
        word.strip_prefix('$').is_some_and(|name| name.bytes().all(|it| it.is_ascii_uppercase() || it == b'_'));
    let is_path =
        word.starts_with('/') && word[1..].contains('/') && !word.contains(|it: char| it.is_ascii_uppercase());
    !is_variable
        && !is_path
        && !word.starts_with("${")
        && !word.starts_with("{{")
        && !SWITCHES.contains(&word.to_lowercase().as_str())
}

/// Whether a word is a URL with a password, a password's hash, or a generated key.
fn has_credential_form(word: &str) -> bool {
    if word.contains("@sha256:") {
        return false;
    }
    let is_hash = ["$2a$", "$2b$", "$2y$", "$apr1$", "$argon2", "$5$", "$6$"].iter().any(|mark| word.contains(mark));
    has_user_password(word) || is_hash || word.split(['=', ':', '.']).any(is_random)
}

/// Whether a word has `USER:PASSWORD@`.
fn has_user_password(word: &str) -> bool {
    let user_info = word.rsplit_once("://").map_or(word, |(_, rest)| rest).rsplit_once('@').map(|(info, _)| info);
    user_info.and_then(|info| info.split_once(':')).is_some_and(|(_, it)| !it.is_empty() && is_literal(it))
}

/// Generated text keeps changing between letters and digits, or between the cases. Words and numbers do not.
fn is_random(text: &str) -> bool {
    let classes = Vec::from_iter(
        text.bytes().filter(u8::is_ascii_alphanumeric).map(|it| (it.is_ascii_digit(), it.is_ascii_uppercase())),
    );
    let changes = classes.windows(2).filter(|pair| pair[0] != pair[1]).count();
    classes.len() >= MIN_RANDOM_CHARS && changes * 10 >= classes.len() * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_a_credential_by_its_name_or_its_form() {
        for (name, value) in [
            ("DB_PASSWORD", "1234"),
            ("PGPASS", "a"),
            ("db.pw", "a"),
            ("TILL_KEY", "own"),
            ("ApiToken", "a"),
            ("DATABASE_URL", "postgres://shop:hunter2@db/shop"),
            ("QUEUE", "amqp://shop:a(1)&b@mq/"),
            ("CHECK", "mysqladmin ping -uroot -pabc"),
            ("CHECK", "redis-cli -a abc ping"),
            ("CHECK", "curl -u shop:abc http://web"),
            ("MYSQL", "shop:hunter2@tcp(db)/shop"),
            ("URL", "https://pay.example/hook?id=1&token=abc"),
            ("DB", "Host=db;Password=abc"),
            ("OPTIONS", "-Xmx1g -Ddb.password=abc"),
            ("TERMINAL", "9f86d081884c7d659a2feaa0c55ad015"),
            ("STRIPE", "sk_live_4eC39HqLyjWDarjtT1zdp7dc"),
            ("USERS", "admin:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/"),
            ("PEM", "-----BEGIN EC PRIVATE KEY-----\nabc"),
        ] {
            assert!(is_credential(name, value), "{name}");
        }
        for (name, value) in [
            ("VAT", "7"),
            ("NAME", "Ulm, Marktplatz"),
            ("GREETING", "it's \"$5\"\n{{ off }}"),
            ("KEYBOARD_LAYOUT", "de"),
            ("AUTH_ENABLED", "true"),
            ("AUTH_MODE", "ldap"),
            ("TOKEN_TTL", "3600"),
            ("KEYCLOAK_URL", "https://login.example"),
            ("POSTGRES_PASSWORD_FILE", "/run/secrets/db"),
            ("DB_PASSWORD", ""),
            ("DATABASE_URL", "postgres://shop@db:5432/shop"),
            ("MAIL", "ulm@example.com"),
            ("PRINTER", "/dev/serial/by-id/usb-receipt-printer-if00"),
            ("TZ", "America/Argentina/Buenos_Aires"),
            ("IMAGE", "web:1@sha256:9f86d081884c7d659a2feaa0c55ad015"),
        ] {
            assert!(!is_credential(name, value), "{name}");
        }
    }

    #[test]
    fn a_file_has_a_credential_only_where_it_has_a_value() {
        for text in [
            "password = a",
            "  \"apiKey\": \"a\",",
            "requirepass a",
            "<pin>1</pin>",
            "- PW=a",
            "# pass=old",
            "define('DB_PASSWORD', 'a');",
            "CREATE USER a WITH PASSWORD 'a';",
            "CREATE USER a IDENTIFIED BY 'a';",
            "machine a login b password c",
            "proxy_set_header Authorization \"Basic a\";",
        ] {
            assert_eq!(find_in_site_file("a", &format!("a=1\n{text}"))[0].number, 2, "{text}");
        }
        for text in [
            "PASSWORD=",
            "PW: \"${SITE_SECRET_PW:?put the secret a/b}\"",
            "key = {{ secrets.a }}",
            "# the key is on the left",
            "secrets:",
            "proxy_pass http://web:80;",
            "ssl_certificate_key /etc/nginx/tls.key;",
        ] {
            assert!(find_in_site_file("a", text).is_empty(), "{text}");
        }
    }
}
