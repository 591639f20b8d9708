//! Keeps a client from sending requests to another application (rule V7).

use quorate_replica::{ApplicationIdentity, Reason};

/// Returns the identity of a typed client. That takes too long to do for each request.
pub(crate) type Identify = fn() -> ApplicationIdentity;

/// What a client knows about the application that its cluster runs.
#[derive(Debug)]
pub(super) struct ApplicationCheck {
    /// See [`super::ClientOptions::application_name`].
    expected_name: Option<String>,
    /// The identity of the last replica that the client has accepted.
    found: Option<ApplicationIdentity>,
    /// How `found` compares with each type of request so far.
    verdicts: Vec<(Identify, Option<Reason>)>,
}

impl ApplicationCheck {
    pub(super) fn new(expected_name: Option<String>) -> Self {
        Self { expected_name, found: None, verdicts: Vec::new() }
    }

    /// Decodes the identity in the welcome from `address`. Fails if it has an unexpected name.
    pub(super) fn read(
        &self,
        encoded: &[u8],
        address: &str,
    ) -> Result<ApplicationIdentity, Reason> {
        let found = ApplicationIdentity::decode(encoded, address)
            .map_err(|error| Reason::Remote(error.to_string()))?;
        match &self.expected_name {
            Some(name) if name != found.name() => Err(Reason::Remote(format!(
                "{address} belongs to {found}, but this client is for `{name}`. Check the addresses"
            ))),
            _ => Ok(found),
        }
    }

    /// The client has accepted a replica that runs `found`. Returns whether that is news.
    pub(super) fn accept(&mut self, found: ApplicationIdentity) -> bool {
        let is_new = self.found.as_ref().is_none_or(|known| known.encode() != found.encode());
        if is_new {
            self.found = Some(found);
            self.verdicts.clear();
        }
        is_new
    }

    /// Returns why a request for `application` must not be sent, if we already know that.
    pub(super) fn refusal(&mut self, application: Option<Identify>) -> Option<Reason> {
        let (identify, found) = application.zip(self.found.as_ref())?;
        let known = self.verdicts.iter().position(|it| std::ptr::fn_addr_eq(it.0, identify));
        let index = known.unwrap_or_else(|| {
            let mismatch = identify().check_cluster(found).err();
            self.verdicts.push((identify, mismatch.map(|it| Reason::Remote(it.to_string()))));
            self.verdicts.len() - 1
        });
        self.verdicts[index].1.clone()
    }
}
