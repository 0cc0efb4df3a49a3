package main

import (
	"net/http"
	"slices"
	"time"
)

// failure is an error response. The messages are our own, so clients cannot come to depend on a provider's wording.
type failure struct {
	status  int
	code    string
	message string
}

// operation is something that a provider may require permissions for.
type operation int

const (
	reading operation = iota
	listing
	writing
	// In addition to writing: if the object exists, and if the request names the version to replace.
	overwriting
	comparing
	// In addition to writing, for each request of a multipart upload.
	uploading
	aborting
	deleting
	// In addition to deleting.
	batching
)

// profile is how a provider differs from the others. Rules marked "assumed" were not found in its documentation.
type profile struct {
	scheme    string
	serve     func(b *bucket, w http.ResponseWriter, r *request) *failure
	variables func(endpoint, directory string) (map[string]string, error)
	// Whether the request was made at a time that the provider accepts.
	isTimely func(header http.Header, now time.Time) bool

	permissions map[operation]string
	// The minimal policies of docs/reference/object-stores.md.
	policies map[string][]string
	// Whether those policies are limited to the location's prefix.
	confinesToPrefix bool
	// Whether a caller who may not list is denied instead of being told that an object is missing.
	hidesMissing bool

	// Whether conditions name a generation instead of an entity tag.
	hasGenerations bool
	// Whether each write has a new entity tag. Otherwise it is the MD5 of the content, and returns with that content.
	hasUniqueTags bool
	// The minimum time between two changes of an object.
	changeInterval time.Duration
	pageSize       int
	// For all parts but the last.
	partBytesMin    int
	needsEqualParts bool
	// The objects that one request can delete; 0: there are no batches.
	batchMax int

	noBucket, missing, denied, skewed, unavailable, throttled *failure
	// A failed condition: the object to create exists; the one to replace has changed, or is gone.
	exists, changed, gone *failure
	// The object changed while a conditional write was in flight. Without it, only the final state counts.
	conflict *failure
	// Replacing or deleting an object in an immutable bucket. Without it, the bucket keeps versions instead.
	immutable *failure
	// Deleting a missing object. Without it, that succeeds.
	alreadyDeleted *failure
}

var (
	noSuchBucket       = &failure{404, "NoSuchBucket", "no bucket has this name"}
	noSuchKey          = &failure{404, "NoSuchKey", "no object has this name"}
	accessDenied       = &failure{403, "AccessDenied", "the policy does not allow this"}
	timeTooSkewed      = &failure{403, "RequestTimeTooSkewed", "the request is not from the present"}
	serviceUnavailable = &failure{503, "ServiceUnavailable", "the store is down"}
	preconditionFailed = &failure{412, "PreconditionFailed", "the condition does not hold"}
	blobNotFound       = &failure{404, "BlobNotFound", "no blob has this name"}
	conditionNotMet    = &failure{412, "ConditionNotMet", "the condition does not hold"}
)

const (
	azureContainers = "Microsoft.Storage/storageAccounts/blobServices/containers/"
	r2Read          = "Workers R2 Storage Bucket Item Read"
	r2Write         = "Workers R2 Storage Bucket Item Write"
)

var profiles = map[string]*profile{
	"s3": {
		scheme: "s3", serve: serveXML, variables: amazonVariables, isTimely: hasTimelySignature,
		// If-Match reveals the entity tag, so it also takes the permission to read.
		permissions: map[operation]string{
			reading: "s3:GetObject", listing: "s3:ListBucket", writing: "s3:PutObject", comparing: "s3:GetObject",
			aborting: "s3:AbortMultipartUpload", deleting: "s3:DeleteObject",
		},
		policies: map[string][]string{
			"backup":  {"s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"},
			"witness": {"s3:GetObject", "s3:PutObject"},
		},
		confinesToPrefix: true, hidesMissing: true,
		pageSize: 1000, partBytesMin: 5 << 20, batchMax: 1000,
		noBucket: noSuchBucket, missing: noSuchKey, denied: accessDenied, skewed: timeTooSkewed, unavailable: serviceUnavailable,
		// If-Match on a deleted object is a 404, not a 412. Assumed: also for a caller who may not list.
		exists: preconditionFailed, changed: preconditionFailed, gone: noSuchKey,
		conflict: &failure{409, "ConditionalRequestConflict", "another request changed the object meanwhile"},
		// Object Lock protects versions, not names: a write adds a version, and a deletion adds a delete marker.
		immutable: nil,
	},
	"gcs": {
		scheme: "gs", serve: serveXML, variables: googleVariables, isTimely: hasTimelyToken,
		// To overwrite an object is to delete it.
		permissions: map[operation]string{
			reading: "storage.objects.get", listing: "storage.objects.list", writing: "storage.objects.create",
			overwriting: "storage.objects.delete", deleting: "storage.objects.delete",
			uploading: "storage.multipartUploads.create", aborting: "storage.multipartUploads.abort",
		},
		policies: map[string][]string{
			"backup": {
				"storage.objects.list", "storage.objects.get", "storage.objects.create", "storage.objects.delete",
				"storage.multipartUploads.create", "storage.multipartUploads.abort",
			},
			"witness": {"storage.objects.get", "storage.objects.create", "storage.objects.delete"},
		},
		// Assumed, as the harder case for a client.
		hidesMissing:   true,
		hasGenerations: true,
		// One change per second and name. The service may tolerate a burst, but promises none.
		changeInterval: time.Second,
		throttled:      &failure{429, "SlowDown", "the object is changed too often"},
		pageSize:       1000, partBytesMin: 5 << 20,
		noBucket: noSuchBucket, missing: noSuchKey, denied: accessDenied, unavailable: serviceUnavailable, alreadyDeleted: noSuchKey,
		// Assumed: a token from the wrong time is rejected like any invalid one, with no word about the time.
		skewed: &failure{401, "AuthenticationRequired", "the token is not valid"},
		exists: preconditionFailed, changed: preconditionFailed, gone: preconditionFailed,
		// A retention policy forbids both replacing and deleting.
		immutable: &failure{403, "RetentionPolicyNotMet", "the object is retained"},
	},
	"azure": {
		scheme: "az", serve: serveAzure, variables: azureVariables, isTimely: hasTimelyDate,
		// Listing is reading. A batch needs a permission on the container, and each request in it its own.
		permissions: map[operation]string{
			reading: azureContainers + "blobs/read", listing: azureContainers + "blobs/read", writing: azureContainers + "blobs/write",
			deleting: azureContainers + "blobs/delete", batching: azureContainers + "write",
		},
		policies: map[string][]string{
			"backup": {
				azureContainers + "write",
				azureContainers + "blobs/read", azureContainers + "blobs/write", azureContainers + "blobs/delete",
			},
			"witness": {azureContainers + "blobs/read", azureContainers + "blobs/write"},
		},
		hasUniqueTags: true,
		pageSize:      5000, batchMax: 256,
		noBucket: &failure{404, "ContainerNotFound", "no container has this name"},
		missing:  blobNotFound, alreadyDeleted: blobNotFound,
		denied: &failure{403, "AuthorizationPermissionMismatch", "the role does not allow this"},
		// The same code as for a wrong key.
		skewed:      &failure{403, "AuthenticationFailed", "the request is not authentic"},
		unavailable: &failure{503, "ServerBusy", "the store is down"},
		// If-None-Match: * fails with a 409, not a 412. Assumed: If-Match on a deleted blob is a 412.
		exists:  &failure{409, "BlobAlreadyExists", "a blob has this name"},
		changed: conditionNotMet, gone: conditionNotMet,
		// A container's immutability policy allows new blobs only. Its status is that of a lost race.
		immutable: &failure{409, "BlobImmutableDueToPolicy", "the blob is immutable"},
	},
	"r2": {
		scheme: "s3", serve: serveXML, variables: cloudflareVariables,
		// Assumed: R2 checks the time of a signature as S3 does.
		isTimely: hasTimelySignature, skewed: timeTooSkewed,
		// A token reads and lists the objects of a bucket, or also changes them.
		permissions: map[operation]string{reading: r2Read, listing: r2Read, writing: r2Write, aborting: r2Write, deleting: r2Write},
		policies:    map[string][]string{"backup": {r2Write}, "witness": {r2Write}},
		// One write per second and key. Assumed: a deletion counts as a write.
		changeInterval: time.Second,
		throttled:      &failure{429, "TooManyRequests", "the object is changed too often"},
		pageSize:       1000, partBytesMin: 5 << 20, needsEqualParts: true, batchMax: 1000,
		noBucket: noSuchBucket, missing: noSuchKey, denied: accessDenied, unavailable: serviceUnavailable,
		// Assumed: If-Match on a deleted object is a 412.
		exists: preconditionFailed, changed: preconditionFailed, gone: preconditionFailed,
		// A bucket lock forbids both replacing and deleting. This status is the documented one; users also report a 409.
		immutable: &failure{403, "ObjectLockedByBucketPolicy", "the object is locked"},
	},
}

func (p *profile) allows(granted []string, o operation) bool {
	needed := p.permissions[o]
	return needed == "" || slices.Contains(granted, needed) || needed == r2Read && slices.Contains(granted, r2Write)
}

func (p *profile) conditionHeaders() []string {
	if p.hasGenerations {
		return []string{"x-goog-if-generation-match"}
	}
	return []string{"if-match", "if-none-match"}
}
