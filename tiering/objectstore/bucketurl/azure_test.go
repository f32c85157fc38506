package bucketurl_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

func TestAzureURLs(t *testing.T) {
	got, err := bucketurl.Parse("az://logs/a/b/?account=acme&storage_class=cool")
	if err != nil || got.Prefix != "a/b" || got.Azure.Container != "logs" || got.Azure.Account != "acme" ||
		got.Azure.StorageClass != "cool" {
		t.Errorf("got %+v, %v; want Prefix a/b, Container logs, Account acme and StorageClass cool", got, err)
	}
	for want, urls := range map[string][]string{
		"want az://CONTAINER": {
			"az://", "az://Logs", "az://a--b", "az://acme.blob.core.windows.net/logs",
			"https://acme.blob.core.windows.net/logs?sig=hidden", "abfss://logs@acme.dfs.core.windows.net",
		},
		"AZURE_STORAGE_KEY": {
			"az://acme:hidden@logs", "az://acme:hidden/x==@logs", "az://logs?sv=1&sig=hidden",
			"az://logs/sv=1&sig=hidden", "az://logs?account_key=hidden", "az://logs?endpoint=https://h?sig=hidden",
			"DefaultEndpointsProtocol=https;AccountName=acme;AccountKey=hidden==",
		},
		"endpoint: want": {
			"az://logs?endpoint=https://a:hidden@h", "az://logs?endpoint=https://h%3Fsig%3Dhidden",
			"az://logs?endpoint=https://acme.blob.core.windows.net/logs",
		},
		"account: want": {"az://logs?account=hidden.example/"},
		"use Hot":       {"az://logs?storage_class=Archive", "az://logs?storage_class=STANDARD_IA"},
	} {
		for _, url := range urls {
			_, err := bucketurl.Parse(url)
			if !errors.Is(err, objectstore.ErrInvalid) || !strings.Contains(err.Error(), want) ||
				strings.Contains(err.Error(), "hidden") || strings.Contains(err.Error(), "\n") {
				t.Errorf("%s: got %q, want one line with %q", url, err, want)
			}
		}
	}
}
