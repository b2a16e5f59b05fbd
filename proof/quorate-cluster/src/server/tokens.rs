//! Access tokens that are created, lost and replaced.

use std::path::PathBuf;

use quorate_server::secret::Secret;

use crate::acts::Workload;
use crate::promise::{Promise, Trouble, fail, overdue};
use crate::server::http::Request;
use crate::server::store::JSON;
use crate::server::world::{ANSWER_MAX, World};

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
            fail!(WayOut, "`token create` succeeded without {path}");
        }
        self.guarded.extend(done.is_ok().then(|| cluster.clone()));
        let files = self.tokens.entry(cluster).or_default();
        // After a failure, the token may exist or not. Use it only if there is no other one.
        let place = if done.is_ok() { files.len() } else { 0 };
        files.insert(place, file);
        Ok(done.is_ok())
    }

    /// Revokes the token that clients used before the present one.
    pub(crate) fn revoke_token(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        let files = self.tokens.get(&cluster).into_iter().flatten().rev();
        let former = files.filter_map(|file| Secret::parse(&self.read_token(file)?).ok()).nth(1);
        let Some(former) = former else { return Ok(false) };
        let done = self.command(&["token", "revoke", &former.digest().id().to_string()], &[number])?;
        self.revoked.extend(done.is_ok().then(|| (cluster, former.reveal().to_owned())));
        Ok(done.is_ok())
    }

    /// Once a cluster has a token, no member accepts a write without one or with a revoked one, also if it lags.
    pub(crate) fn write_without_token(&mut self, number: u8) -> Result<(), Trouble> {
        let uid = self.uid(number);
        let cluster = self.model.directory(&uid).cluster.unwrap_or_default();
        if !self.guarded.contains(&cluster) || self.model.is_given_up(&cluster) {
            return Ok(());
        }
        // A member that receives nothing can forward a write, but not acknowledge it. So reads must not find the key either.
        let key = format!("k-{cluster}-unauthorized");
        self.model.rejected(&cluster, &key);
        let ((method, path, body), address) = (self.put_request(&key), self.machine(number).addresses[0]);
        let revoked = self.revoked.get(&cluster).map(|token| format!("authorization: Bearer {token}\r\n"));
        for token in revoked.into_iter().chain([String::new()]) {
            let request = Request::new(address, (method, &path, &body), &(token + JSON), ANSWER_MAX);
            let status = self.backend.network().exchange(&request).map(|answer| answer.status);
            if status == Ok(200) && self.identity(number)? == Some((uid.clone(), cluster.clone())) {
                fail!(Guards, "machine {number} accepts an unauthorized write");
            }
            self.tally.add("writes refused without a token", (status == Ok(401)).into());
        }
        Ok(())
    }

    /// The token is lost, and a node creates another one when it starts.
    pub(crate) fn replace_token(&mut self, number: u8) -> Result<bool, Trouble> {
        let has_state = !self.disk(number).is_log_only;
        let Some((uid, cluster)) = self.identity(number)?.filter(|_| has_state) else { return Ok(false) };
        // Before the first token of a service, each member must say that its version can read tokens. Until then, the node rejects clients.
        let needs_all = self.terms.workload != Workload::Server && self.token_of(number).is_none();
        if needs_all && !self.is_calm(&uid) {
            return Ok(false);
        }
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
                return overdue(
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
