package support

import (
	"strings"
	"testing"
)

func TestSecretsAreRedacted(t *testing.T) {
	s := collectSecrets([]string{
		"AWS_SECRET_ACCESS_KEY=wJalrXUtnFEMI/K7MDENG", "GITHUB_TOKEN=ghp_planted", "HOME=/home/planted", "SHORT_KEY=on",
	})
	for text, want := range map[string]string{
		"signed with wJalrXUtnFEMI/K7MDENG, twice": "signed with [removed], twice",
		"ghp_planted":                                                     "[removed]",
		"folder /home/planted is on":                                      "folder /home/planted is on",
		`url=https://user:planted@host/path`:                              "url=https://[removed]host/path",
		`{"password": "planted", "user": "u"}`:                            `{"password": "[removed]", "user": "u"}`,
		"Authorization: Bearer planted.part":                              "Authorization: Bearer [removed]",
		"GET /k?X-Amz-Signature=planted&part=1":                           "GET /k?X-Amz-Signature=[removed]&part=1",
		"key AKIAABCDEFGHIJKLMNOP refused":                                "key [removed] refused",
		"-----BEGIN PRIVATE KEY-----\nplanted\n-----END PRIVATE KEY-----": "-----BEGIN PRIVATE KEY-----[removed]",
		"malachi_produce_records_total 5":                                 "malachi_produce_records_total 5",
	} {
		if got := string(s.redact([]byte(text))); got != want {
			t.Errorf("%q became %q, want %q", text, got, want)
		}
	}
	for _, text := range []string{
		"secret=planted;access_key=planted", "api-key: planted", "x-api-key=planted",
		"https://h/c?sv=2020&sig=planted&se=1", `password="planted, planted"`, `password='planted planted'`,
		"passphrase: planted", "AccountKey=planted;EndpointSuffix=core", "https://planted@host/x",
		"https://user:pl@planted@host", "redis://:planted@h:1/0", "Cookie: a=planted; b=planted",
		"Authorization: ApiKey planted", "login --password planted",
		"client_secret%3Dplanted", `msg="{\"token\":\"planted\"}"`, "eyJhbGciOiJIUzI1NiJ9.planted.planted",
		"-----BEGIN EC PRIVATE KEY-----\nplanted", "planted\n-----END EC PRIVATE KEY-----\n", "signed with longplanted",
		"sent api_planted",
	} {
		known := collectSecrets([]string{
			"A_TOKEN=signed", "B_TOKEN=signed with longplanted", "OTEL_EXPORTER_OTLP_HEADERS=a=b, key=api_planted",
		})
		if got := string(known.redact([]byte(text))); strings.Contains(got, "planted") {
			t.Errorf("%q became %q", text, got)
		}
	}
}
