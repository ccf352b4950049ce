//! Fixes the identifiers that QEMU would choose at random, because its log omits them.

use super::Plan;
use super::tables::parts;

/// The device properties for which the value `auto` means a random identifier. All accept the syntax of a UUID.
const PROPERTIES: [&str; 3] = ["guid", "uuid", "nguid"];

impl Plan {
    /// Writes a UUID, made from a result of `random`, wherever QEMU would choose one.
    pub fn choose_identifiers(&mut self, mut random: impl FnMut() -> u128) {
        let is_global_guid =
            |pair: &[String]| pair[0] == "-global" && pair[1].contains("vmgenid") && pair[1].contains("guid");
        let has_global_guid = self.arguments.windows(2).any(is_global_guid);
        for at in 1..self.arguments.len() {
            if !["-device", "-global"].contains(&self.arguments[at - 1].as_str()) {
                continue;
            }
            let mut parts = parts(&self.arguments[at]);
            if parts[0] == "vmgenid"
                && !has_global_guid
                && !parts.iter().any(|part| part.starts_with("guid="))
            {
                parts.push("guid=auto");
            }
            // `-global` takes `DRIVER.PROPERTY=VALUE` or `driver=DRIVER,property=PROPERTY,value=VALUE`.
            let named = parts.iter().find_map(|part| part.strip_prefix("property="));
            let is_identifier =
                |key: &&str| named.or(key.rsplit('.').next()).is_some_and(|name| PROPERTIES.contains(&name));
            let chosen = parts.iter().map(|part| match part.strip_suffix("=auto").filter(is_identifier) {
                Some(key) => format!("{key}={}", uuid(random())),
                None => part.to_string(),
            });
            self.arguments[at] = Vec::from_iter(chosen).join(",");
        }
    }
}

/// Formats a UUID of version 4.
fn uuid(bits: u128) -> String {
    let hex = format!("{bits:032x}");
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_random_identifiers() {
        for (line, stored) in [
            ("-device vmgenid", "-device vmgenid,guid=ID"),
            ("-device vmgenid,guid=auto,id=auto", "-device vmgenid,guid=ID,id=auto"),
            ("-device vmgenid,guid=1", "-device vmgenid,guid=1"),
            ("-device vmgenid -global vmgenid.guid=auto", "-device vmgenid -global vmgenid.guid=ID"),
            (
                "-global driver=vmgenid,property=guid,value=auto",
                "-global driver=vmgenid,property=guid,value=ID",
            ),
            ("-device nvme-ns,uuid=auto,nguid=auto", "-device nvme-ns,uuid=ID,nguid=ID"),
            (
                "-append uuid=auto -device a,serial=,,uuid=auto",
                "-append uuid=auto -device a,serial=,,uuid=auto",
            ),
        ] {
            let mut plan = Plan { arguments: line.split(' ').map(String::from).collect(), ..Plan::default() };
            plan.choose_identifiers(|| 0xab);
            assert_eq!(
                plan.arguments.join(" "),
                stored.replace("ID", "00000000-0000-4000-8000-0000000000ab")
            );
        }
    }
}
