package main

import (
	"testing"

	"github.com/apache/iceberg-go"
)

func TestCatalogCannotOverrideTheEndpointOrDropTLS(t *testing.T) {
	const plain, secure = "http://store.invalid", "https://store.invalid"
	for _, c := range []struct {
		catalog, offered, variable string
		allowsPlaintext            bool
		want                       string
	}{
		{catalog: secure, offered: secure, want: secure},
		{catalog: secure, offered: secure, variable: "http://127.0.0.1:1", want: ""},
		{catalog: secure, offered: plain, want: "a refusal"},
		{catalog: secure, offered: plain, allowsPlaintext: true, want: plain},
		{catalog: plain, offered: plain, want: plain},
	} {
		t.Setenv("AWS_ENDPOINT_URL", c.variable)
		t.Setenv("AWS_ENDPOINT_URL_S3", "")
		d := &destination{catalog: c.catalog, allowsPlaintext: c.allowsPlaintext}
		options, err := d.chooseS3Options(iceberg.Properties{"s3.endpoint": c.offered})
		got := options.Get("endpoint")
		if err != nil {
			got = "a refusal"
		}
		if got != c.want {
			t.Errorf("%+v: got %q (%v)", c, got, err)
		}
	}
}
