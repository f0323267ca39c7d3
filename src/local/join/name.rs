//! `join --name TEMPLATE`: a name for each copy of an image, made of what tells the machines apart.

use longshore_cli::error::CliError;
use longshore_cli::output::sanitize;
use longshore_wire::app::is_template;
use minijinja::{Environment, UndefinedBehavior, Value};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The length limit of the name of a machine that joins.
const MAX_NAME_BYTES: usize = 64;
/// The fallback for a missing MAC address or serial number. An error would keep an unattended machine from joining.
const UNKNOWN: &str = "unknown";
/// Where PCs and boards with a device tree have their serial number, below `/sys`.
const SERIAL_FILES: [&str; 3] =
    ["class/dmi/id/product_serial", "firmware/devicetree/base/serial-number", "class/dmi/id/board_serial"];

/// Returns this machine's name. Text that is no template is returned as it is.
pub(super) fn render(template: &str) -> Result<String, CliError> {
    render_on(Path::new("/sys"), &rustix::system::uname().nodename().to_string_lossy(), template)
}

fn render_on(sys: &Path, hostname: &str, template: &str) -> Result<String, CliError> {
    if !is_template(template) {
        return Ok(template.to_owned());
    }
    let serial = SERIAL_FILES.iter().find_map(|file| read_value(&sys.join(file)));
    let values = [("mac", mac_address(sys)), ("serial", serial), ("hostname", clean(hostname))];
    let values = values.map(|(name, value)| (name, Value::from(value.as_deref().unwrap_or(UNKNOWN))));
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    let rendered = environment.render_str(template, Value::from(BTreeMap::from(values))).map_err(|error| {
        let reason = sanitize(&error.to_string());
        CliError::usage(format!("--name: {reason}; a template can use mac, serial and hostname"))
    })?;
    clean(&rendered).ok_or_else(|| CliError::usage("--name: the template gives an empty name"))
}

/// Whether the cluster accepts this name.
pub(super) fn is_valid(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_allowed)
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.".contains(character)
}

/// Turns text into a valid name, or `None` if it has nothing that a name may contain.
fn clean(text: &str) -> Option<String> {
    let words: Vec<&str> = text.split(|character| !is_allowed(character)).filter(|word| !word.is_empty()).collect();
    let mut name = words.join("-");
    name.truncate(MAX_NAME_BYTES);
    (!name.is_empty()).then_some(name)
}

fn read_value(file: &Path) -> Option<String> {
    clean(&String::from_utf8_lossy(&fs::read(file).ok()?))
}

/// Returns the address on the machine's sticker, as 12 hex digits: that of its first wired adapter, or else of another.
fn mac_address(sys: &Path) -> Option<String> {
    let adapters = fs::read_dir(sys.join("class/net")).ok()?.filter_map(|entry| {
        let dir = entry.ok()?.path();
        let address = read_value(&dir.join("address"))?.replace('-', "");
        let is_ethernet = address.len() == 12 && address != "000000000000";
        let (is_virtual, is_wireless) = (!dir.join("device").exists(), dir.join("wireless").exists());
        is_ethernet.then_some((is_virtual, is_wireless, dir, address))
    });
    adapters.min().map(|(.., address)| address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_gives_a_valid_name_on_any_hardware() {
        let sys = tempfile::tempdir().unwrap();
        let name = |template: &str| render_on(sys.path(), "raspberrypi", template).map_err(|error| error.to_string());
        assert_eq!(name("{{ hostname }}-{{ mac }}-{{ serial }}").unwrap(), "raspberrypi-unknown-unknown");
        for (file, text) in [
            ("class/net/docker0/address", "02:42:00:00:00:01\n"),
            ("class/net/lo/address", "00:00:00:00:00:00\n"),
            ("class/net/awlan0/address", "dc:a6:32:00:00:02\n"),
            ("class/net/awlan0/device", ""),
            ("class/net/awlan0/wireless", ""),
            ("class/net/eth0/address", "dc:a6:32:1f:6c:02\n"),
            ("class/net/eth0/device", ""),
            ("class/dmi/id/product_serial", " \n"),
            ("firmware/devicetree/base/serial-number", "AB 12/3\0"),
        ] {
            let path = sys.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(name("shop-{{ mac }}").unwrap(), "shop-dca6321f6c02");
        assert_eq!(name("{{ serial | lower }}.{{ mac[-4:] }}").unwrap(), "ab-12-3.6c02");
        assert!(is_valid(&name("{{ mac * 9 }}").unwrap()));
        for wrong in ["{{ uuid }}", "{{ mac", "{{ '' }}"] {
            assert!(name(wrong).unwrap_err().starts_with("--name: "), "{wrong}");
        }
    }
}
