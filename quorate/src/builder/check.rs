//! Checks a [`Builder`] without starting a replica.

use super::{Builder, resolve};
use crate::StartError;

impl Builder {
    /// Runs the checks of [`Builder::start`] that a configuration file can fail, without opening a
    /// port or the data directory.
    pub(crate) fn check(&self) -> Result<(), StartError> {
        self.node_options()?;
        self.log_options()?;
        let address = self.listen_address()?;
        self.check_exposure(address)?;
        self.stream_options(address)?;
        if let Some(address) = &self.clients {
            self.guard(resolve("clients", address)?)?;
            self.client_thread_count()?;
        }
        if let Some((_, secret)) = &self.admin.port {
            self.check_admin_secret(secret).map_err(|text| StartError::option("admin", text))?;
        }
        Ok(())
    }
}
