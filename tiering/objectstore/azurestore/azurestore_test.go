package azurestore_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/azurestore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest/azuretest"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

var create = objectstore.PutOptions{IfAbsent: true}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// requireError checks an error's kind, and that it is one line with text and without a secret.
func requireError(t *testing.T, err, kind error, text string) {
	t.Helper()
	got := fmt.Sprint(err)
	if !errors.Is(err, kind) || !strings.Contains(got, text) || strings.Contains(got, "\n") ||
		strings.Contains(got, "SECRET") {
		t.Errorf("got %q, want %v with %q", got, kind, text)
	}
}

func configFor(url, container string) azurestore.Config {
	return azurestore.Config{
		Container: container, Account: objecttest.AzureAccount, Endpoint: url + "/" + objecttest.AzureAccount,
	}
}

func open(t *testing.T, url, container string) objectstore.Bucket {
	s, err := azurestore.Open(configFor(url, container), azurestore.Deps{})
	must(t, err)
	t.Cleanup(func() { s.Close() })
	return s
}

// serve starts a scripted server, for responses that Azurite never gives, and sets a dummy key.
func serve(t *testing.T, handler http.HandlerFunc) string {
	t.Setenv("AZURE_STORAGE_ACCOUNT", "")
	t.Setenv("AZURE_STORAGE_KEY", "SECRET00")
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		w.Header().Set("X-Ms-Request-Id", "1")
		handler(w, r)
	}))
	t.Cleanup(s.Close)
	return s.URL
}

func stage(t *testing.T, b objectstore.Bucket, data string) (complete func(objectstore.PutOptions) error) {
	up, err := b.StartUpload(t.Context(), "o", objectstore.PutOptions{})
	must(t, err)
	part, err := up.PutPart(t.Context(), 1, objectstore.ContentOf([]byte(data)))
	must(t, err)
	return func(opts objectstore.PutOptions) error {
		_, err := up.Complete(t.Context(), []objectstore.Part{part}, opts)
		return err
	}
}

func readBack(t *testing.T, b objectstore.Bucket, data string) error {
	return objectstore.ReadBack(t.Context(), b, "o", objectstore.WantContent(objectstore.ContentOf([]byte(data))))
}

func TestAzurite(t *testing.T) {
	a := azuretest.Start(t)
	a.Environment(t)
	objecttest.Run(t, objecttest.Driver{Open: func(t *testing.T) (there, missing objectstore.Bucket) {
		return open(t, a.URL, a.Bucket(t)), open(t, a.URL, "not-there")
	}})
	objecttest.RunFaults(t, a.URL, a.Bucket, open)
	t.Run("Bounded", func(t *testing.T) { objecttest.Bounded(t, open(t, a.URL, a.Bucket(t))) })

	t.Run("WritersDoNotMixBlocks", func(t *testing.T) {
		b := open(t, a.URL, a.Bucket(t))
		first, second := stage(t, b, "first"), stage(t, b, "other")
		if page, err := b.List(t.Context(), "", "", 0); err != nil || len(page.Objects) > 0 {
			t.Errorf("listing with uncommitted blocks: %+v, %v", page, err)
		}
		must(t, first(create))
		requireError(t, second(create), objectstore.ErrExists, "")
		if second(objectstore.PutOptions{}) == nil {
			t.Error("discarded blocks were committed")
		}
		must(t, readBack(t, b, "first"))
	})
	t.Run("LostCommitIsNotAConflict", func(t *testing.T) {
		p := objecttest.StartProxy(t, a.URL)
		b := retry.Wrap(open(t, p.URL, a.Bucket(t)), retry.Config{FirstPause: time.Millisecond})
		p.Add(objecttest.Fault{Match: objecttest.Method(http.MethodPut, "blocklist"), Reply: objecttest.Cut, Times: 1})
		if err := stage(t, b, "first")(create); !objectstore.Unknown(err) {
			t.Errorf("got %v, want an unknown outcome", err)
		}
		must(t, readBack(t, b, "first"))
	})
	t.Run("AccessTiers", func(t *testing.T) {
		name := a.Bucket(t)
		b, raw := open(t, a.URL, name), a.Client(t, name).NewBlobClient("o")
		for class, size := range map[string]int{"cool": 1, "Cold": 17 << 20} { // a put, and blocks
			_, err := objectstore.Stream(t.Context(), b, "o", objectstore.PutOptions{StorageClass: class},
				func(w io.Writer) error { _, err := w.Write(make([]byte, size)); return err })
			must(t, err)
			got, err := raw.GetProperties(t.Context(), nil)
			must(t, err)
			if !strings.EqualFold(*got.AccessTier, class) {
				t.Errorf("tier %s, want %s", *got.AccessTier, class)
			}
		}
		for _, class := range []string{"Archive", "STANDARD_IA"} {
			opts := objectstore.PutOptions{StorageClass: class}
			_, err := b.Put(t.Context(), "o", objectstore.ContentOf(nil), opts)
			requireError(t, err, objectstore.ErrInvalid, "use Hot")
			_, err = b.StartUpload(t.Context(), "o", opts)
			requireError(t, err, objectstore.ErrInvalid, "use Hot")
		}
		_, err := raw.SetTier(t.Context(), blob.AccessTierArchive, nil)
		must(t, err)
		requireError(t, readBack(t, b, ""), objectstore.ErrDenied, "rehydrate")
	})
	t.Run("CopyWithoutChecksumIsReadBack", func(t *testing.T) {
		name := a.Bucket(t)
		_, err := a.Client(t, name).NewBlockBlobClient("o").UploadBuffer(t.Context(), []byte("first"), nil)
		must(t, err)
		for data, want := range map[string]error{"first": nil, "other": objectstore.ErrCorrupt} {
			c := objectstore.ContentOf([]byte(data))
			_, err = objectstore.Verify(t.Context(), open(t, a.URL, name), "o", objectstore.WantContent(c))
			requireError(t, err, want, "")
		}
	})
	t.Run("WrongKey", func(t *testing.T) {
		t.Setenv("AZURE_STORAGE_KEY", "SECRET00")
		requireError(t, readBack(t, open(t, a.URL, a.Bucket(t)), ""), objectstore.ErrDenied, "AZURE_STORAGE_KEY")
	})
}

func TestRefusalsAreTypedAndNotRetried(t *testing.T) {
	for _, c := range []struct {
		status       int
		code, advice string
		want         error
	}{
		{503, "ServerBusy", "", objectstore.ErrThrottled},
		{500, "OperationTimedOut", "", objectstore.ErrUnavailable},
		{404, "ResourceNotFound", "", objectstore.ErrUnavailable},
		{404, "ContainerNotFound", "create it", objectstore.ErrNoBucket},
		{403, "AuthenticationFailed", "clock", objectstore.ErrDenied},
		{403, "AuthorizationPermissionMismatch", "Storage Blob Data Contributor", objectstore.ErrDenied},
		{412, "LeaseIdMissing", "lease", objectstore.ErrDenied},
		{412, "ConditionNotMet", "", objectstore.ErrExists},
		{400, "InvalidBlockList", "", objectstore.ErrNoUpload},
		{400, "InvalidHeaderValue", "", objectstore.ErrInvalid},
	} {
		var requests atomic.Int64
		b := open(t, serve(t, func(w http.ResponseWriter, _ *http.Request) {
			requests.Add(1)
			w.Header().Set("X-Ms-Error-Code", c.code)
			http.Error(w, "<Error><Message>signature SECRET</Message></Error>", c.status)
		}), "logs")
		_, put := b.Put(t.Context(), "o", objectstore.ContentOf([]byte("x")), create)
		_, head := b.Head(t.Context(), "o")
		_, list := b.List(t.Context(), "", "", 0)
		for _, err := range []error{put, head, list, readBack(t, b, ""), b.Delete(t.Context(), []string{"o"})[0]} {
			requireError(t, err, c.want, c.advice)
		}
		if n := requests.Load(); n != 5 {
			t.Errorf("%s: %d requests for 5 calls", c.code, n)
		}
	}
}

func TestListings(t *testing.T) {
	page := func(blobs, next string) string {
		return "<EnumerationResults><Blobs>" + blobs + "</Blobs><NextMarker>" + next +
			"</NextMarker></EnumerationResults>"
	}
	pages := map[string]string{ // by startFrom or marker
		"a":     page("<Blob><Name>a</Name></Blob>", "empty"),
		"empty": page("", "last"),
		"last":  page("<Blob><Name>b</Name></Blob>", ""),
		"stuck": page("", "stuck"),
		"html":  "<html></html>",
		"huge":  page(strings.Repeat(" ", 17<<20), ""),
		"lake":  page("<Blob><Name>z</Name><Properties><ResourceType>file</ResourceType></Properties></Blob>", ""),
	}
	b := open(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, pages[r.FormValue("startFrom")+r.FormValue("marker")])
	}), "logs")
	got, err := b.List(t.Context(), "", "a", 1)
	if err != nil || len(got.Objects) != 1 || got.Objects[0].Key != "b" || got.More {
		t.Errorf("after an empty page: %+v, %v", got, err)
	}
	for _, after := range []string{"stuck", "html", "huge"} {
		_, err = b.List(t.Context(), "", after, 1)
		requireError(t, err, objectstore.ErrUnavailable, "")
	}
	_, err = b.List(t.Context(), "", "lake", 1)
	requireError(t, err, objectstore.ErrInvalid, "hierarchical namespace")
}

// issuer imitates Microsoft Entra ID in memory. It accepts one Kubernetes token.
type issuer struct{}

const authority = "https://127.0.0.1:0"

func (issuer) Do(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	switch {
	case r.Method == http.MethodGet: // both discovery documents
		fmt.Fprintf(w, `{"tenant_discovery_endpoint":"%[1]s/v2.0/.well-known/openid-configuration",
			"token_endpoint":"%[1]s/token","authorization_endpoint":"%[1]s/authorize","issuer":"%[1]s/v2.0"}`,
			authority+"/tenant")
	case r.FormValue("client_assertion") == "trusted":
		io.WriteString(w, `{"access_token":"dummy","token_type":"Bearer","expires_in":3600}`)
	default:
		http.Error(w, `{"error":"invalid_client","error_description":"AADSTS700213: SECRET"}`, http.StatusUnauthorized)
	}
	resp := w.Result()
	resp.Request = r
	return resp, nil
}

func TestCredentials(t *testing.T) {
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", "0")
		if r.Header.Get("Authorization") != "Bearer dummy" {
			w.WriteHeader(http.StatusForbidden)
		}
	})
	head := func() error {
		s, err := azurestore.Open(configFor(url, "logs"), azurestore.Deps{Identity: issuer{}})
		if err == nil {
			defer s.Close()
			_, err = s.Head(t.Context(), "o")
		}
		return err
	}
	t.Setenv("AZURE_STORAGE_KEY", "AccountKey=SECRET;")
	requireError(t, head(), objectstore.ErrInvalid, "not a connection string")
	t.Setenv("AZURE_STORAGE_ACCOUNT", "another") // so the key does not apply
	requireError(t, head(), objectstore.ErrDenied, "there are no credentials")

	// Open sends no request.
	_, err := azurestore.Open(configFor("https://store.invalid", "logs"), azurestore.Deps{Identity: issuer{}})
	requireError(t, err, objectstore.ErrInvalid, "credentials are sent only to Azure")

	file := filepath.Join(t.TempDir(), "token")
	t.Setenv("AZURE_TOKEN_CREDENTIALS", "WorkloadIdentityCredential")
	t.Setenv("AZURE_AUTHORITY_HOST", authority)
	t.Setenv("AZURE_TENANT_ID", "tenant")
	t.Setenv("AZURE_CLIENT_ID", "client")
	t.Setenv("AZURE_FEDERATED_TOKEN_FILE", file)
	requireError(t, head(), objectstore.ErrUnavailable, "no such file")
	must(t, os.WriteFile(file, []byte("SECRET"), 0o600))
	s, err := azurestore.Open(configFor(url, "logs"), azurestore.Deps{Identity: issuer{}})
	must(t, err)
	defer s.Close()
	_, err = s.Head(t.Context(), "o")
	requireError(t, err, objectstore.ErrDenied, "AADSTS700213")
	must(t, os.WriteFile(file, []byte("trusted"), 0o600))
	_, err = s.Head(t.Context(), "o") // the library would keep the previous token for minutes
	must(t, err)
}

// Open sends no request.
func TestOtherHostsGetSignaturesOnlyForTheEmulatorAccount(t *testing.T) {
	t.Setenv("AZURE_STORAGE_KEY", "\ufeffZHVtbXk= \r\n")
	t.Setenv("AZURE_STORAGE_ACCOUNT", "real\r\n")
	cfg := azurestore.Config{Container: "logs", Endpoint: "https://store.invalid"}
	_, err := azurestore.Open(cfg, azurestore.Deps{Identity: issuer{}})
	requireError(t, err, objectstore.ErrInvalid, "credentials are sent only to Azure")

	t.Setenv("AZURE_STORAGE_ACCOUNT", "devstoreaccount1\r\n")
	s, err := azurestore.Open(cfg, azurestore.Deps{Identity: issuer{}})
	must(t, err)
	must(t, s.Close())
}
