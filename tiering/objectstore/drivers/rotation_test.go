package drivers_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest/azuretest"
)

// mountSecret moves a variable into a file, and returns a function that replaces its value.
func mountSecret(t *testing.T, variable string) func(string) {
	path := filepath.Join(t.TempDir(), "secret")
	t.Setenv(variable+"_FILE", path)
	write := func(value string) {
		if err := os.WriteFile(path, []byte(value+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(os.Getenv(variable))
	t.Setenv(variable, "")
	return write
}

// checkRotation checks that each request uses the secret that is in the file at that time.
func checkRotation(t *testing.T, url, variable string) {
	right := os.Getenv(variable)
	write := mountSecret(t, variable)
	b, err := drivers.NewOpener().Open(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	for _, step := range []struct {
		secret string
		want   error
	}{{right, nil}, {"wrongkey", objectstore.ErrDenied}, {right, nil}} {
		write(step.secret)
		if _, err := b.List(t.Context(), "", "", 0); !errors.Is(err, step.want) {
			t.Errorf("got %v, want %v", err, step.want)
		}
	}
	// The file can return, so the request can be retried.
	write("")
	if _, err = b.List(t.Context(), "", "", 0); !errors.Is(err, objectstore.ErrUnavailable) {
		t.Fatalf("after the file was emptied: %v", err)
	}
	if advice := doctor.Explain(err); !strings.HasPrefix(advice, variable+"_FILE") {
		t.Errorf("the advice for an emptied file: %s", advice)
	}
	if _, err := drivers.NewOpener().Open(t.Context(), url); !errors.Is(err, objectstore.ErrInvalid) ||
		!strings.Contains(err.Error(), variable+"_FILE") {
		t.Errorf("with an empty file: %v", err)
	}
	write("\ufeff" + right + "\r")
	if _, err := b.List(t.Context(), "", "", 0); err != nil {
		t.Errorf("after the file was repaired: %v", err)
	}
}

func TestAccessKeyRotatesInItsFiles(t *testing.T) {
	g := objecttest.StartGateway(t)
	t.Setenv("AWS_ACCESS_KEY_ID", g.Access)
	t.Setenv("AWS_SECRET_ACCESS_KEY", g.Secret)
	for driver, url := range map[string]string{
		"s3":    "s3://" + g.Bucket(t) + "?path_style=true&endpoint=" + g.URL,
		"minio": "minio://" + strings.TrimPrefix(g.URL, "http://") + "/" + g.Bucket(t) + "?tls=false",
	} {
		for _, variable := range []string{"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} {
			t.Run(driver+"/"+variable, func(t *testing.T) { checkRotation(t, url, variable) })
		}
	}
}

func TestAzureKeyRotatesInItsFile(t *testing.T) {
	a := azuretest.Start(t)
	t.Setenv("AZURE_STORAGE_ACCOUNT", "")
	t.Setenv("AZURE_STORAGE_KEY", a.Key)
	const account = objecttest.AzureAccount
	checkRotation(t, "az://"+a.Bucket(t)+"?account="+account+"&endpoint="+a.URL+"/"+account, "AZURE_STORAGE_KEY")
}

func TestHalfAnAccessKeyIsRefused(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	mountSecret(t, "AWS_SECRET_ACCESS_KEY")("dummy")
	_, err := drivers.NewOpener().Open(t.Context(), "s3://bkt?endpoint="+server.URL)
	if !errors.Is(err, objectstore.ErrInvalid) {
		t.Error(err)
	}
}
