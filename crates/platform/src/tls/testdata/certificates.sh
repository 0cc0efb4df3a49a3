#!/bin/bash
# Generates certificates.pem, which is used in chains.txt: ./certificates.sh > certificates.pem
# New keys are generated and discarded, except those of two certificates used for handshakes in a test.
set -eu
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
here=$PWD
cd "$work"
mkdir made
days=30000
strings=utf8only

authority='basicConstraints=critical,CA:TRUE
keyUsage=critical,keyCertSign,cRLSign'
names='subjectAltName=DNS:localhost,DNS:*.example.com,IP:127.0.0.1'
usage='extendedKeyUsage=serverAuth,clientAuth'
peer="$names
$usage"

# certificate NAME ISSUER SUBJECT EXTENSIONS [KEY-KIND [OPTION...]]: self-signed if it is its own issuer.
certificate() {
  local name=$1 issuer=$2 subject=$3 extensions=$4 kind=${5:-ec}
  shift 4; [ $# = 0 ] || shift
  case $kind in
    ec) openssl ecparam -name prime256v1 -genkey -noout -out "$name.key" ;;
    rsa*) openssl genrsa -out "$name.key" "${kind#rsa}" 2> /dev/null ;;
    *) openssl genpkey -algorithm "$kind" -out "$name.key" ;;
  esac
  printf '%s\n' '[req]' 'distinguished_name=x' "string_mask=$strings" '[x]' > req
  openssl req -new -utf8 -config req -key "$name.key" -subj "/CN=$subject" -out "$name.csr"
  printf '%s' "$extensions${extensions:+$'\n'}" > "$name.ext"
  local options=(-CA "$issuer.pem" -CAkey "$issuer.key")
  [ "$name" != "$issuer" ] || options=(-signkey "$name.key")
  [ -z "$extensions" ] || options+=(-extfile "$name.ext")
  case "$*" in *-set_serial*) ;; *) options+=(-set_serial "0x4$(openssl rand -hex 7)") ;; esac
  openssl x509 -req -in "$name.csr" -days $days -out "$name.pem" "${options[@]}" "$@" 2> /dev/null
}

# between NAME ISSUER START END: the same with other dates.
between() {
  local name=$1 issuer=$2 options=()
  [ "$name" != "$issuer" ] || options=(-selfsign)
  [ ! -s "$name.ext" ] || options+=(-extfile "$name.ext")
  : > index
  printf '%s\n' '[ca]' 'default_ca=x' '[x]' 'database=index' 'new_certs_dir=made' 'rand_serial=yes' \
    'default_md=sha256' 'policy=any' 'unique_subject=no' '[any]' 'CN=supplied' > cnf
  openssl ca -batch -config cnf -in "$name.csr" -cert "$issuer.pem" -keyfile "$issuer.key" "${options[@]}" \
    -startdate "$3" -enddate "$4" -notext -out "$name.new" 2> /dev/null
  mv "$name.new" "$name.pem"
}

always='20200101000000Z 21000101000000Z'

certificate ca ca ca "$authority"
between ca ca $always
certificate leaf ca leaf "$peer"
certificate version1 ca localhost ''
between version1 ca $always
certificate authority ca authority "$authority
$peer"
certificate policy ca policy "certificatePolicies=critical,1.2.3.4
$peer"
certificate needs_policy ca needs_policy "policyConstraints=critical,requireExplicitPolicy:0
$peer"
certificate unknown_critical ca unknown "1.2.3.4.5=critical,ASN1:UTF8String:x
$peer"
certificate client ca client "$names
extendedKeyUsage=clientAuth"
certificate server ca server "$names
extendedKeyUsage=serverAuth"
certificate signer ca signer "$names
extendedKeyUsage=codeSigning"
certificate any ca any "$names
extendedKeyUsage=anyExtendedKeyUsage"
certificate encipherment ca encipherment "keyUsage=critical,keyEncipherment
$peer"
certificate nameless ca localhost "$usage"
certificate address_as_name ca 127.0.0.1 "subjectAltName=DNS:127.0.0.1
$usage"
certificate negative_serial ca negative "$peer" ec -set_serial -5
certificate long_serial ca long "$peer" ec -set_serial "0x7f$(openssl rand -hex 39)"
certificate expired ca expired "$peer"
between expired ca 20200101000000Z 20210101000000Z
certificate future ca future "$peer"
between future ca 20900101000000Z 21000101000000Z
certificate other ca other 'subjectAltName=DNS:other.example.org'

strings=default certificate printable ca alice "$peer"
strings=default certificate latin1 ca Zoë "$peer"
strings=pkix certificate utf16 ca Zoë "$peer"

certificate rsa1024 ca rsa1024 "$peer" rsa1024
between rsa1024 ca $always
certificate rsa rsa rsa "$authority" rsa2048
certificate sha1 rsa sha1 "$peer" ec -sha1
certificate pss rsa pss "$peer" ec -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest
certificate rsa1024_ca rsa1024_ca rsa1024_ca "$authority" rsa1024
certificate by_rsa1024 rsa1024_ca by_rsa1024 "$peer"
certificate rsa512_ca rsa512_ca rsa512_ca "$authority" rsa512
certificate by_rsa512 rsa512_ca by_rsa512 "$peer"
certificate ed25519_ca ed25519_ca ed25519_ca "$authority" ed25519
certificate by_ed25519 ed25519_ca by_ed25519 "$peer"

certificate new_ca new_ca ca "$authority"
certificate by_new_ca new_ca by_new_ca "$peer"

certificate version1_ca version1_ca version1_ca ''
certificate by_version1 version1_ca by_version1 "$peer"
certificate unmarked_ca unmarked_ca unmarked_ca 'subjectKeyIdentifier=hash'
certificate by_unmarked unmarked_ca by_unmarked "$peer"
certificate idle_ca idle_ca idle_ca 'basicConstraints=CA:TRUE
keyUsage=digitalSignature'
certificate by_idle idle_ca by_idle "$peer"
certificate expired_ca expired_ca expired_ca "$authority"
certificate by_expired expired_ca by_expired "$peer"
between expired_ca expired_ca 20200101000000Z 20210101000000Z

certificate middle ca middle "$authority"
certificate by_middle middle by_middle "$peer"
certificate version1_middle ca version1_middle ''
certificate by_version1_middle version1_middle by_version1_middle "$peer"
certificate by_leaf leaf by_leaf "$peer"
certificate server_middle ca server_middle "$authority
extendedKeyUsage=serverAuth"
certificate by_server_middle server_middle by_server_middle "$peer"
certificate expired_middle ca expired_middle "$authority"
certificate by_expired_middle expired_middle by_expired_middle "$peer"
between expired_middle ca 20200101000000Z 20210101000000Z

certificate short_ca short_ca short_ca 'basicConstraints=critical,CA:TRUE,pathlen:0'
certificate by_short short_ca by_short "$peer"
certificate long_middle short_ca long_middle "$authority"
certificate by_long_middle long_middle by_long_middle "$peer"

certificate local_ca local_ca local_ca "$authority
nameConstraints=critical,permitted;DNS:localhost,permitted;DNS:example.com,permitted;IP:127.0.0.0/255.0.0.0"
certificate local local_ca local "$peer"
certificate not_local local_ca not_local 'subjectAltName=DNS:other.example.org'
certificate not_here_ca not_here_ca not_here_ca "$authority
nameConstraints=excluded;IP:127.0.0.0/255.0.0.0"
certificate here not_here_ca here "$peer"

certificate self self self "$names"
certificate self_ca self_ca self_ca "basicConstraints=CA:TRUE
$names"

for file in *.pem; do
  name=$(basename "$file" .pem)
  printf '# %s\n' "$name"
  cat "$file"
  case $name in version1 | rsa1024) openssl pkcs8 -topk8 -nocrypt -in "$name.key" ;; esac
done
cd "$here"
