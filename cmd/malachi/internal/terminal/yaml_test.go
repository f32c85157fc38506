package terminal

import (
	"bytes"
	"errors"
	"testing"

	"sigs.k8s.io/yaml"
)

func TestYAMLKeepsEveryCharacter(t *testing.T) {
	for _, r := range "\x7f\u0085\u009d\u00a0\u2028\ufeff\ufffe\uffff\U0001f600" {
		want := "a" + string(r) + "b"
		var out bytes.Buffer
		var got map[string]string
		err := ShowJSON(&out, "yaml", []byte(`{"label":"`+want+`"}`))
		if err = errors.Join(err, yaml.Unmarshal(out.Bytes(), &got)); err != nil || got["label"] != want {
			t.Errorf("%U: got %q, %v; want the label %q", r, got, err, want)
		}
	}
}
