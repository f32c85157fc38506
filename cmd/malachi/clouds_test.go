package main

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest/azuretest"
)

// TestClouds runs the real program against the emulators of Google Cloud Storage and Azure.
func TestClouds(t *testing.T) {
	gcs, azure := objecttest.StartGCS(t), azuretest.Start(t)
	gcs.Environment(t)
	azure.Environment(t)
	runScript := func(name, file string, env ...string) {
		for _, name := range []string{
			"GOOGLE_APPLICATION_CREDENTIALS", "GCE_METADATA_HOST", "AZURE_STORAGE_KEY", "AZURE_TOKEN_CREDENTIALS",
		} {
			env = append(env, name+"="+os.Getenv(name))
		}
		t.Run(name, func(t *testing.T) {
			testscript.Run(t, testscript.Params{
				Files: []string{"testdata/clouds/" + file},
				Setup: func(e *testscript.Env) error {
					e.Vars = append(e.Vars, env...)
					e.Setenv("HOME", e.WorkDir)
					return nil
				},
				Cmds: map[string]func(*testscript.TestScript, bool, []string){
					"code": cmdCode, "ready": cmdReady,
					"transfer": func(ts *testscript.TestScript, _ bool, args []string) { cmdTransfer(t, ts, args) },
				},
			})
		})
	}
	runScript("gs to az", "migrate.txt", "FIRST="+gcs.BucketURL(t), "SECOND="+azure.BucketURL(t),
		"THIRD="+gcs.BucketURL(t), "LAKE="+gcs.BucketURL(t), "CLASS=NEARLINE")
	runScript("az to gs", "migrate.txt", "FIRST="+azure.BucketURL(t), "SECOND="+gcs.BucketURL(t),
		"THIRD="+azure.BucketURL(t), "LAKE="+azure.BucketURL(t), "CLASS=Cool")

	// Neither emulator has roles. Azure reports the error in a header, and Google in the body.
	denying := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		w.Header().Set("X-Ms-Error-Code", "AuthorizationPermissionMismatch")
		http.Error(w, `{"error":{"code":403,"message":"no storage.objects.create access"}}`, http.StatusForbidden)
	}))
	defer denying.Close()
	noIdentity := httptest.NewServer(http.NotFoundHandler())
	defer noIdentity.Close()
	runScript("bad input", "errors.txt", "GCS="+gcs.URL, "AZURE="+azure.URL+"/"+objecttest.AzureAccount,
		"ACCOUNT="+objecttest.AzureAccount, "DENYING="+denying.URL, "NO_IDENTITY="+noIdentity.Listener.Addr().String())
}

// cmdTransfer is `transfer FROM TO`: copy all objects to another bucket, and delete the originals.
func cmdTransfer(t *testing.T, ts *testscript.TestScript, args []string) {
	ctx := t.Context()
	from, err := drivers.NewOpener().Open(ctx, args[0])
	ts.Check(err)
	defer from.Close()
	to, err := drivers.NewOpener().Open(ctx, args[1])
	ts.Check(err)
	defer to.Close()
	ts.Check(objectstore.Each(ctx, from, "", func(o objectstore.Info) error {
		body, _, err := from.Get(ctx, o.Key, objectstore.Whole)
		if errors.Is(err, objectstore.ErrNotFound) { // a running broker replaced it
			return nil
		}
		ts.Check(err)
		defer body.Close()
		data, err := io.ReadAll(body)
		ts.Check(err)
		_, err = to.Put(ctx, o.Key, objectstore.ContentOf(data), objectstore.PutOptions{})
		return errors.Join(err, from.Delete(ctx, []string{o.Key})[0])
	}))
}
