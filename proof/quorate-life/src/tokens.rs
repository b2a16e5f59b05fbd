//! Access tokens that are created, lost and replaced.

use std::path::PathBuf;

use crate::model::Promise;
use crate::world::{Trouble, World, broken};

impl World {
    /// Creates an access token with the role admin, in a file with this name. Everybody uses it from now on. If the file cannot
    /// be written, nothing may change.
    pub(crate) fn create_token(&mut self, number: u8, name: &str) -> Result<bool, Trouble> {
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        let folder = self.token_folder(self.dir.clone())?;
        let file = folder.join(name);
        let path = file.display().to_string();
        // A command that is interrupted may leave everyone without a token. Its file would tell, but only once it is there.
        self.haste = None;
        let done = self.command(&["token", "create", "--role", "admin", "--to", &path], &[number])?;
        if done.is_ok() && self.read_token(&file).is_none() {
            return broken(Promise::WayOut, format!("`token create` succeeded without {path}"));
        }
        let files = self.tokens.entry(cluster).or_default();
        // After a failure, the token may exist or not. Use it only if there is no other one.
        let place = if done.is_ok() { files.len() } else { 0 };
        files.insert(place, file);
        Ok(done.is_ok())
    }

    /// The token is lost, and a node creates another one when it starts.
    pub(crate) fn replace_token(&mut self, number: u8) -> Result<bool, Trouble> {
        let has_state = !self.disk(number).is_log_only;
        let Some((uid, cluster)) = self.identity(number)?.filter(|_| has_state) else { return Ok(false) };
        let dir = self.machine(number).dir.clone();
        let file = self.token_folder(dir)?.join("token");
        self.machine(number).stop();
        self.disk(number).unproven = None;
        let mut flags = self.join_flag(number);
        flags.push(format!("--admin-token={}", file.display()));
        self.start(number, &flags)?;
        self.tokens.entry(cluster).or_default().push(file.clone());
        let deadline = self.deadline();
        loop {
            self.observe()?;
            if self.read_token(&file).is_some() {
                return Ok(true);
            }
            if !self.serving().contains(&uid) {
                return Ok(false);
            }
            if self.backend.now() > deadline {
                return broken(
                    Promise::WayOut,
                    format!("machine {number} creates no token with --admin-token"),
                );
            }
            self.backend.pause(1);
        }
    }

    /// A new folder for a token.
    fn token_folder(&mut self, dir: PathBuf) -> Result<PathBuf, Trouble> {
        let name = format!("token-{}", self.next());
        let folder = dir.join(name);
        self.backend.create_folder(&folder)?;
        Ok(folder)
    }
}
