//! The users of a host.

use std::fmt;

use super::Host;

/// A user of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// The numeric id.
    pub id: u32,
    /// The name, if the id has one. In a container, it often has none.
    pub name: Option<String>,
}

impl User {
    /// The id of root.
    pub const ROOT_ID: u32 = 0;

    /// Looks up the name of a user. Blocks.
    pub fn of(id: u32) -> Self {
        Self { id, name: Host::default().0.user_name(id) }
    }

    /// The user as an argument of `sudo -u` in a shell.
    pub fn for_sudo(&self) -> String {
        self.name.clone().unwrap_or_else(|| format!("'#{}'", self.id))
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => f.write_str(name),
            None => write!(f, "{}", self.id),
        }
    }
}
