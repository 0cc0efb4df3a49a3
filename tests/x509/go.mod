module x509

// The certificates are judged as etcd 3.7.5 does, which is built with this version.
go 1.26
