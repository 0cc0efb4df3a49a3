//! The providers of object stores, and how their clients are built from the variables that their
//! own tools use.

use std::ffi::OsStr;
use std::fs::File;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ClientConfigKey, CredentialProvider, Error, ObjectStore, RetryConfig};

use super::error::{BucketError, Remedies, SettingError};
use super::failure::Explainer;
use super::http::Connector;
use super::variables::{self, Syntax, Variables};
use etcd_platform::environment::Environment;
use etcd_platform::tls;

/// Names the CAs that are trusted instead of the system's, for `s3://`.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
/// Where ECS tasks get their credentials.
const ECS_ADDRESS: &str = "http://169.254.170.2";
const GOOGLE_KEY_FILES: [&str; 3] = [
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "GOOGLE_APPLICATION_CREDENTIALS",
];

/// The client of a store. Each call is one attempt.
pub(super) trait StoreApi: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> StoreApi for T {}

/// The clients of one bucket.
pub(super) struct StoreClients {
    pub(super) usual: Arc<dyn StoreApi>,
    /// Sends a checksum header with every write, if `usual` does not. Object Lock requires one, but
    /// some S3-compatible stores reject it.
    pub(super) with_checksums: Option<Arc<dyn StoreApi>>,
}

/// An object storage provider.
pub(super) struct Provider {
    connect: fn(&str, &Variables, Duration) -> Result<StoreClients, SetupError>,
    /// Files that one request deletes.
    pub(super) delete_batch_max: usize,
    remedies: Remedies,
}

/// A bucket's clients, and the directory in it that a URL names.
pub(super) struct OpenBucket {
    pub(super) clients: StoreClients,
    pub(super) prefix: Path,
    pub(super) explainer: Explainer,
}

impl Provider {
    /// Sends nothing, but fails if a setting is invalid or there are no credentials at all.
    pub(super) fn open(
        &'static self,
        url: &str,
        variables: &Variables,
        stall_timeout: Duration,
    ) -> Result<OpenBucket, BucketError> {
        let explainer = Explainer::new(url, &self.remedies, variables);
        let clients =
            (self.connect)(url, variables, stall_timeout).map_err(|error| match error {
                SetupError::Setting(error) => explainer.error(error),
                SetupError::Client(error) => explainer.unusable(&error),
            })?;
        let prefix = Path::from_url_path(url.splitn(4, '/').nth(3).unwrap_or_default());
        let prefix = prefix.map_err(|error| explainer.error(error))?;
        Ok(OpenBucket {
            clients,
            prefix,
            explainer,
        })
    }
}

/// Why there is no client.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error(transparent)]
    Client(#[from] Error),
}

static AMAZON: Provider = Provider {
    connect: amazon,
    delete_batch_max: 1000,
    remedies: Remedies {
        credentials: "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        allows_http: "AWS_ALLOW_HTTP=true",
        ca_variable: CA_BUNDLE,
        metadata_variable: "AWS_METADATA_ENDPOINT",
        metadata_address: "http://169.254.169.254",
    },
};
static GOOGLE: Provider = Provider {
    connect: google,
    delete_batch_max: 1,
    remedies: Remedies {
        credentials: "GOOGLE_SERVICE_ACCOUNT",
        allows_http: "GOOGLE_ALLOW_HTTP=true",
        ca_variable: "SSL_CERT_FILE",
        metadata_variable: "GCE_METADATA_HOST",
        metadata_address: "169.254.169.254",
    },
};
static AZURE: Provider = Provider {
    connect: azure,
    delete_batch_max: 256,
    remedies: Remedies {
        credentials: "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        allows_http: "AZURE_ALLOW_HTTP=true",
        ca_variable: "SSL_CERT_FILE",
        metadata_variable: "AZURE_MSI_ENDPOINT",
        metadata_address: "http://169.254.169.254/metadata/identity/oauth2/token",
    },
};

/// `None`: this is not the URL of a bucket.
pub(super) fn of(url: &str) -> Option<&'static Provider> {
    match url.split_once("://")?.0 {
        "s3" | "s3a" => Some(&AMAZON),
        "gs" => Some(&GOOGLE),
        "az" | "azure" | "abfs" | "abfss" => Some(&AZURE),
        _ => None,
    }
}

fn amazon(url: &str, variables: &Variables, stall: Duration) -> Result<StoreClients, SetupError> {
    use AmazonS3ConfigKey::*;
    let settings = settings(variables, "AWS_", |key| match key {
        Endpoint | S3Endpoint => Syntax::Endpoint,
        StsEndpoint | MetadataEndpoint | ContainerCredentialsFullUri => Syntax::Url,
        Region | DefaultRegion => Syntax::Label,
        AccessKeyId | Token | ContainerCredentialsRelativeUri => Syntax::Word,
        ImdsV1Fallback | VirtualHostedStyleRequest | UnsignedPayload | SkipSignature => {
            Syntax::Boolean
        }
        DisableBulkDelete | DisableTagging | S3Express => Syntax::Boolean,
        Client(ClientConfigKey::AllowHttp) => Syntax::Boolean,
        _ => Syntax::Line,
    })?;
    let load = |path: String| {
        let loaded = tls::Client::load(tls::ClientOptions {
            trusted_ca_file: Some(PathBuf::from(path)),
            ..Default::default()
        });
        loaded.map_err(|source| SettingError::CaFile {
            variable: CA_BUNDLE,
            source,
        })
    };
    let tls = variables::read(variables, CA_BUNDLE, Syntax::Line)?.map(load);
    let mut builder = AmazonS3Builder::new()
        .with_url(url)
        .with_retry(no_retries())
        .with_http_connector(connector(&AMAZON, variables, tls.transpose()?, stall));
    for (key, value) in settings {
        builder = builder.with_config(key, value);
    }
    let endpoint = builder.get_config_value(&S3Endpoint);
    let endpoint = endpoint.or_else(|| builder.get_config_value(&Endpoint));
    // Amazon's endpoints may have the bucket in their host names.
    check_bucket(url, endpoint.is_none())?;
    let build = |builder: AmazonS3Builder| {
        let store = builder.build()?;
        check_credentials(store.credentials())?;
        Ok::<Arc<dyn StoreApi>, Error>(Arc::new(store))
    };
    let is_amazon = endpoint.is_none_or(|endpoint| endpoint.contains(".amazonaws.com"));
    let with_checksums = builder
        .clone()
        .with_checksum_algorithm(self::Checksum::SHA256);
    let (usual, with_checksums) = match builder.get_config_value(&AmazonS3ConfigKey::Checksum) {
        Some(_) => (builder, None),
        None if is_amazon => (with_checksums, None),
        None => (builder, Some(with_checksums)),
    };
    Ok(StoreClients {
        usual: build(usual)?,
        with_checksums: with_checksums.map(build).transpose()?,
    })
}

fn google(url: &str, variables: &Variables, stall: Duration) -> Result<StoreClients, SetupError> {
    use GoogleConfigKey::*;
    let settings = settings(variables, "GOOGLE_", |key| match key {
        BaseUrl => Syntax::Endpoint,
        BearerToken => Syntax::Word,
        ServiceAccountKey => Syntax::Document,
        DisableBulkDelete | SkipSignature | Client(ClientConfigKey::AllowHttp) => Syntax::Boolean,
        _ => Syntax::Line,
    })?;
    // The crate reads these itself.
    for name in ["GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"] {
        let host = variables::read(variables, name, Syntax::Word)?;
        if host.is_some_and(|host| host.contains("://")) {
            let defect = "takes a host, not a URL: remove the scheme";
            return Err(SettingError::Variable {
                name: name.to_owned(),
                defect,
            }
            .into());
        }
    }
    check_bucket(url, false)?;
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_url(url)
        // Batches use another API, whose errors `failure.rs` does not know.
        .with_disable_bulk_delete(true)
        .with_retry(no_retries())
        .with_http_connector(connector(&GOOGLE, variables, None, stall));
    let path = variables::read(variables, "SERVICE_ACCOUNT", Syntax::Line)?;
    let path = path.map(|path| (ServiceAccount, path));
    for (key, value) in path.into_iter().chain(settings) {
        builder = builder.with_config(key, value);
    }
    // The crate would show the value, which may be the key itself.
    let unreadable = |variable: &'static str| {
        let source = File::open(variables.get(OsStr::new(variable))?).err()?;
        Some(SettingError::KeyFile { variable, source }.into())
    };
    let store = builder.build().map_err(|error| {
        let found = GOOGLE_KEY_FILES.into_iter().find_map(unreadable);
        found.unwrap_or(SetupError::Client(error))
    })?;
    check_credentials(store.credentials())?;
    Ok(StoreClients {
        usual: Arc::new(store),
        with_checksums: None,
    })
}

fn azure(url: &str, variables: &Variables, stall: Duration) -> Result<StoreClients, SetupError> {
    use AzureConfigKey::*;
    let settings = settings(variables, "AZURE_", |key| match key {
        Endpoint => Syntax::EndpointWithQuery,
        MsiEndpoint | AuthorityHost | FabricTokenServiceUrl => Syntax::Url,
        AccountName | AuthorityId => Syntax::Label,
        AccessKey | EncryptionKey => Syntax::Base64,
        Token | SasKey | ClientId | ClientSecret => Syntax::Word,
        UseEmulator | UseFabricEndpoint | UseAzureCli | SkipSignature | DisableTagging => {
            Syntax::Boolean
        }
        Client(ClientConfigKey::AllowHttp) => Syntax::Boolean,
        _ => Syntax::Line,
    })?;
    // The crate reads this itself.
    variables::read(variables, "AZURITE_BLOB_STORAGE_URL", Syntax::Url)?;
    check_bucket(url, true)?;
    let mut builder = MicrosoftAzureBuilder::new()
        .with_url(url)
        .with_retry(no_retries())
        .with_http_connector(connector(&AZURE, variables, None, stall));
    let identity = variables::read(variables, "IDENTITY_ENDPOINT", Syntax::Url)?;
    let identity = identity.map(|endpoint| (MsiEndpoint, endpoint));
    for (key, value) in settings.into_iter().chain(identity) {
        builder = builder.with_config(key, value);
    }
    let store = builder.build()?;
    check_credentials(store.credentials())?;
    Ok(StoreClients {
        usual: Arc::new(store),
        with_checksums: None,
    })
}

/// The checked values of the variables that the crate knows.
fn settings<K: FromStr + Copy>(
    variables: &Variables,
    prefix: &str,
    syntax: fn(K) -> Syntax,
) -> Result<Vec<(K, String)>, SettingError> {
    let mut settings = Vec::new();
    let names = variables.keys().filter_map(|name| name.to_str());
    for name in names.filter(|name| name.starts_with(prefix)) {
        if let Ok(key) = name.to_ascii_lowercase().parse()
            && let Some(value) = variables::read(variables, name, syntax(key))?
        {
            settings.push((key, value));
        }
    }
    Ok(settings)
}

fn check_bucket(url: &str, is_in_host_name: bool) -> Result<(), SettingError> {
    let url = url::Url::parse(url)?;
    let bucket = url.host_str().ok_or(SettingError::NoBucket)?;
    let checked = if is_in_host_name {
        variables::parse(bucket.trim_start_matches('$'), Syntax::Label)
    } else {
        variables::parse(&format!("http://host/{bucket}"), Syntax::Endpoint)
    };
    checked.map(drop).map_err(|_| SettingError::BucketName)
}

/// The crate's retries count from the start of a transfer, reuse old signatures and cannot be
/// observed.
fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

fn connector(
    provider: &Provider,
    variables: &Variables,
    tls: Option<Arc<tls::Client>>,
    stall: Duration,
) -> Connector {
    let environment = Environment::Given(Arc::new(variables.clone()));
    Connector::new(
        tls,
        stall,
        &metadata_addresses(provider, variables),
        environment,
    )
}

/// The addresses at which the variables permit asking for credentials.
fn metadata_addresses(provider: &Provider, variables: &Variables) -> String {
    let value = |name: &str| {
        variables
            .get(OsStr::new(name))?
            .to_str()
            .filter(|it| !it.is_empty())
    };
    let addresses = [
        value(provider.remedies.metadata_variable),
        value("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").and(Some(ECS_ADDRESS)),
        value("AWS_CONTAINER_CREDENTIALS_FULL_URI"),
    ];
    Vec::from_iter(addresses.into_iter().flatten()).join(" ")
}

/// Fails if there are no credentials. Those that were set, and the rejection of a metadata query,
/// are there at once; what takes longer is fetched with the first request.
fn check_credentials<T>(from: &Arc<dyn CredentialProvider<Credential = T>>) -> Result<(), Error> {
    let known = from.get_credential().now_or_never();
    known.transpose().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_credentials_permit_their_own_address() {
        let permitted = |name: &str, value: &str| {
            metadata_addresses(
                &AMAZON,
                &Variables::from_iter([(name.into(), value.into())]),
            )
        };
        let (relative, eks) = (
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "http://169.254.170.23/v1/credentials",
        );
        assert_eq!(permitted(relative, "/v2/credentials/1"), ECS_ADDRESS);
        assert_eq!(permitted(relative, ""), "");
        assert_eq!(permitted("AWS_CONTAINER_CREDENTIALS_FULL_URI", eks), eks);
    }
}
