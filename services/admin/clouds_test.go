package admin

import (
	"testing"
)

func TestAllowlistDistinguishesCloudsAndAccounts(t *testing.T) {
	list := Buckets{"gs://logs/a", "az://logs/b?account=acme"}
	for url, want := range map[string]bool{
		"gs://logs/a/x?storage_class=NEARLINE": true, "az://logs/b/x?account=acme&storage_class=Cool": true,
		"gs://logs/ab": false, "gs://other/a": false, "gs://logs/b": false, "s3://logs/a": false,
		"az://logs/b": false, "az://logs/b?account=other": false, "az://other/b?account=acme": false,
		"az://logs/a?account=acme": false, "gs://logs/a?endpoint=http://127.0.0.1:1": false,
		"az://logs/b?account=acme&endpoint=http://127.0.0.1:1": false,
	} {
		if err := list.Allow(url); (err == nil) != want {
			t.Errorf("%s: got %v, want success: %t", url, err, want)
		}
	}
}
