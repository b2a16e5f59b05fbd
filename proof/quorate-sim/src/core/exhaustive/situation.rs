//! Parses the situations from which the exhaustive search starts.

const SITUATIONS: &str = include_str!("../../../situations.txt");

/// The deviations of `may fail`.
const FAULTS: [&str; 10] = [
    "reorder",
    "hurry",
    "drop $link",
    "hold $link",
    "duplicate $link",
    "partition ($node)",
    "kill $node",
    "crash $node; restart $node",
    "crash $disk keep=1; restart $disk",
    "hang $disk",
];

/// A script whose second part is played in all schedules.
#[derive(Debug, Default)]
pub(super) struct Situation {
    /// Whether a term may have several leaders.
    pub(super) is_adv: bool,
    /// The commands before `search`.
    pub(super) setup: Vec<String>,
    /// The default bound.
    pub(super) deviations: u8,
    /// The deviations of the `may` lines.
    pub(super) allowed: Vec<String>,
    /// The other lines after `search`.
    pub(super) events: Vec<String>,
}

/// The name and the text of each situation.
fn texts() -> impl Iterator<Item = (&'static str, &'static str)> {
    SITUATIONS.split("\n=== ").skip(1).filter_map(|text| text.split_once('\n'))
}

impl Situation {
    /// Each situation with each kind of leader ids.
    pub(super) fn names() -> Vec<String> {
        texts().flat_map(|(name, _)| [name.to_owned(), format!("{name} ids=adv")]).collect()
    }

    pub(super) fn named(wanted: &str) -> Result<Self, String> {
        let adv = wanted.strip_suffix(" ids=adv");
        let found = texts().find(|(name, _)| *name == adv.unwrap_or(wanted));
        found.map(|(_, text)| Self::parse(text, adv.is_some())).ok_or_else(|| {
            let names = Vec::from_iter(texts().map(|(name, _)| name)).join(", ");
            format!("there is no situation `{wanted}`; choose one of {names}")
        })
    }

    pub(super) fn parse(text: &str, is_adv: bool) -> Self {
        let mut situation = Self { is_adv, ..Self::default() };
        let mut is_setup = true;
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match line.split_once(' ') {
                Some(("search", bound)) => {
                    situation.deviations = bound.parse().expect("`search` takes the number of deviations");
                    is_setup = false;
                }
                Some(("may", "fail")) => situation.allowed.extend(FAULTS.map(str::to_owned)),
                Some(("may", deviation)) => situation.allowed.push(deviation.to_owned()),
                Some(("add-nodes", _)) if is_adv => situation.setup.push(format!("{line} ids=adv")),
                _ if is_setup => situation.setup.push(line.to_owned()),
                _ => situation.events.push(line.to_owned()),
            }
        }
        assert!(!is_setup, "a situation needs a line such as `search 2`");
        situation
    }
}
