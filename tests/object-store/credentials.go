package main

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// Each set of variables names the endpoint and complete credentials, so that a client contacts nothing but this store.

func amazonVariables(endpoint, _ string) (map[string]string, error) {
	variables := signatureVariables(endpoint, "eu-central-1")
	// The client's default for Amazon's own endpoints.
	variables["AWS_CHECKSUM_ALGORITHM"] = "sha256"
	return variables, nil
}

func cloudflareVariables(endpoint, _ string) (map[string]string, error) {
	return signatureVariables(endpoint, "auto"), nil
}

func signatureVariables(endpoint, region string) map[string]string {
	return map[string]string{
		"AWS_ENDPOINT_URL": endpoint, "AWS_ALLOW_HTTP": "true", "AWS_REGION": region,
		"AWS_ACCESS_KEY_ID": "KEY-ID", "AWS_SECRET_ACCESS_KEY": "SECRET-KEY",
	}
}

// googleVariables creates a service account, with whose key the client signs its own tokens.
func googleVariables(endpoint, directory string) (map[string]string, error) {
	path, err := filepath.Abs(filepath.Join(directory, "service-account.json"))
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(path); err != nil {
		key, err := rsa.GenerateKey(rand.Reader, 2048)
		must(err)
		encoded, err := x509.MarshalPKCS8PrivateKey(key)
		must(err)
		account, err := json.Marshal(map[string]string{
			"type": "service_account", "client_email": "etcd@store.invalid", "private_key_id": "1",
			"private_key": string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: encoded})),
		})
		must(err)
		replaceFile(path, account)
	}
	return map[string]string{"GOOGLE_BASE_URL": endpoint, "GOOGLE_ALLOW_HTTP": "true", "GOOGLE_SERVICE_ACCOUNT": path}, nil
}

// azureVariables are those of a service principal, because roles do not restrict an account key.
func azureVariables(endpoint, _ string) (map[string]string, error) {
	return map[string]string{
		"AZURE_STORAGE_ENDPOINT": endpoint, "AZURE_ALLOW_HTTP": "true", "AZURE_STORAGE_ACCOUNT_NAME": "account",
		"AZURE_AUTHORITY_HOST": endpoint, "AZURE_TENANT_ID": "tenant",
		"AZURE_CLIENT_ID": "CLIENT-ID", "AZURE_CLIENT_SECRET": "SECRET-KEY",
	}, nil
}

// issueToken stands in for Microsoft Entra ID. That is another service, so the store's settings do not affect it.
func issueToken(w http.ResponseWriter, _ *http.Request) {
	_, _ = io.WriteString(w, `{"token_type":"Bearer","access_token":"ACCESS-TOKEN","expires_in":3600}`)
}

// S3 and Azure accept requests that are dated within 15 minutes of their own time.
const skewMax = 15 * time.Minute

func hasTimelySignature(header http.Header, now time.Time) bool {
	signed, err := time.Parse("20060102T150405Z", header.Get("x-amz-date"))
	return err == nil && now.Sub(signed).Abs() <= skewMax
}

// Assumed: the limit that is documented for account keys also applies to tokens.
func hasTimelyDate(header http.Header, now time.Time) bool {
	// Our client sends Date, which x-ms-date would override.
	date := header.Get("x-ms-date")
	if date == "" {
		date = header.Get("Date")
	}
	sent, err := http.ParseTime(date)
	return err == nil && now.Sub(sent).Abs() <= skewMax
}

// hasTimelyToken checks the lifetime of a JSON Web Token. Assumed: it may be issued five minutes ahead.
func hasTimelyToken(header http.Header, now time.Time) bool {
	parts := strings.Split(header.Get("Authorization"), ".")
	if len(parts) != 3 {
		return false
	}
	var claims struct{ Iat, Exp int64 }
	payload, err := base64.RawURLEncoding.DecodeString(parts[1])
	return err == nil && json.Unmarshal(payload, &claims) == nil && claims.Iat <= now.Unix()+300 && now.Unix() < claims.Exp
}
