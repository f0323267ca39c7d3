//! Recognizes the chat tool behind a webhook's URL.

use longshore_http::client::Url;

/// The chat tool behind a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    /// Slack, or an endpoint that is compatible with it, such as Mattermost's.
    Slack,
    Discord,
    Teams,
    Unknown,
}

impl Service {
    /// Recognizes a chat tool, mostly by the path: Mattermost has no fixed host, and those of Teams keep changing.
    pub(super) fn of(url: &Url) -> Self {
        match segments(url).as_slice() {
            _ if url.host.eq_ignore_ascii_case("hooks.slack.com") => Self::Slack,
            ["services", _, _, _] | [.., "hooks", _] | [.., "webhooks", _, _, "slack"] => Self::Slack,
            ["api", .., "webhooks", _, _] => Self::Discord,
            ["webhookb2", ..] | [.., "triggers", _, "paths", "invoke"] => Self::Teams,
            _ => Self::Unknown,
        }
    }
}

/// Whether a URL is for a version of Discord's API before 8, whose `Retry-After` is in milliseconds. The URL that Discord
/// hands out names no version, and gets version 6.
pub(super) fn is_early_discord_api(url: &Url) -> bool {
    matches!(segments(url)[..], ["api", "webhooks", _, _, ..] | ["api", "v6" | "v7", "webhooks", _, _, ..])
}

fn segments(url: &Url) -> Vec<&str> {
    let path = url.target.split('?').next().unwrap_or_default();
    path.split('/').filter(|segment| !segment.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discord_counts_milliseconds_unless_the_url_names_a_later_version() {
        let is_early = |path| is_early_discord_api(&Url::parse(&format!("https://discord.com/api/{path}")).unwrap());
        assert!(is_early("webhooks/1/x") && is_early("webhooks/1/x/slack") && is_early("v6/webhooks/1/x"));
        assert!(!is_early("v10/webhooks/1/x"));
    }

    #[test]
    fn chat_tools_are_recognized() {
        for (url, service) in [
            ("https://hooks.slack.com/services/T0/B0/x", Service::Slack),
            ("https://chat.example/mattermost/hooks/x", Service::Slack),
            ("https://discord.com/api/webhooks/1/x/slack", Service::Slack),
            ("https://discord.com/api/webhooks/1/x?thread_id=2", Service::Discord),
            ("https://discord.com/api/v10/webhooks/1/x", Service::Discord),
            ("https://a.logic.azure.com:443/workflows/1/triggers/manual/paths/invoke?sp=/a/b", Service::Teams),
            (
                "https://a.example/powerautomate/automations/direct/workflows/1/triggers/manual/paths/invoke",
                Service::Teams,
            ),
            ("https://alerts.example/longshore", Service::Unknown),
        ] {
            assert_eq!(Service::of(&Url::parse(url).unwrap()), service, "{url}");
        }
    }
}
