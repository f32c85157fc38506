package root

import (
	"reflect"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/tiering"
)

func TestSettingsRoundTripAsText(t *testing.T) {
	inv.Covers(t, "INV-O1")
	full := rulesOf(1).builtIn.Values()
	week := tiering.Max(7 * 24 * time.Hour)
	full.RetentionMaxAge = &week
	zero := Settings{}
	for _, f := range settings { // every field at its zero value: limits are off
		at := reflect.ValueOf(f.at(&zero)).Elem()
		at.Set(reflect.New(at.Type().Elem()))
	}
	none := tiering.Max[uint64](0)
	for name, s := range map[string]Settings{
		"full": full, "zero": zero, "nothing kept": {RetentionMaxBytes: &none}, "unset": {},
	} {
		texts := s.Texts()
		got, err := ParseSettings(texts)
		if err != nil || !reflect.DeepEqual(got, s) {
			t.Errorf("%s: %+v came back as %+v, %v", name, texts, got, err)
		}
	}
	if len(zero.Texts()) != len(SettingNames()) {
		t.Error("a setting has no text")
	}
	for _, bad := range []Text{
		{Name: "colour", Text: "red"}, {Name: "min_replicas", Text: "two"}, {Name: "retention_max_age", Text: "long"},
	} {
		if _, err := ParseSettings([]Text{bad}); err == nil {
			t.Errorf("%+v was taken", bad)
		}
	}
}
