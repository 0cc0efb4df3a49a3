//! Opens the outputs of the log.

use etcd_config::{self as config, Config};
use etcd_platform::logging::{self, LogError, Output};

/// Opens the log's outputs with `open`. Those of the old option `log-output` fall back to the
/// default.
pub(crate) fn open(
    config: &Config,
    open: fn(&logging::Options) -> Result<(), LogError>,
) -> Result<(), LogError> {
    open(&config.log).or_else(|error| {
        let warning =
            config::unusable_predecessor(&config.settings, "log-outputs", &error.to_string());
        let warning = warning.ok_or(error)?;
        open(&logging::Options {
            outputs: vec![Output::Default],
            rotation: None,
            ..config.log.clone()
        })?;
        logging::emit(warning);
        Ok(())
    })
}
