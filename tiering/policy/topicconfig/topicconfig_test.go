package topicconfig

import (
	"reflect"
	"slices"
	"testing"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// examples has a valid value other than zero for every setting.
var examples = Settings{
	Labels:             map[string]string{"team": "shop"},
	DeletionProtection: true,
	Policy:             "week",
	Overrides:          override.Set{Cleanup: override.Compact},
	Hold:               retainrules.Hold{PolicyVersion: 1},
	Transactions:       Output,
}

// updateTo returns an update that sets one field to its value in s.
func updateTo(s Settings, name string) (u Update) {
	field, value := reflect.ValueOf(&u).Elem().FieldByName(name), reflect.ValueOf(&s).Elem().FieldByName(name)
	if field.Kind() == reflect.Pointer {
		value = value.Addr()
	}
	field.Set(value)
	return u
}

func TestEverySettingIsUpdatedAtItsLevel(t *testing.T) {
	for field := range reflect.TypeFor[Update]().Fields() {
		t.Run(field.Name, func(t *testing.T) {
			var s Settings
			example := reflect.ValueOf(examples).FieldByName(field.Name)
			if example.IsZero() {
				t.Fatal("add the setting to examples")
			}
			reflect.ValueOf(&s).Elem().FieldByName(field.Name).Set(example)
			set, reset := updateTo(s, field.Name), updateTo(Settings{}, field.Name)

			var stored intrav1.UpdateTopic
			UpdateToProto(set, &stored)
			if got, ok := UpdateFromProto(&stored); !ok || !reflect.DeepEqual(got, set) {
				t.Errorf("the stored update is %+v, want %+v", got, set)
			}
			if got := Apply(Settings{}, Trim(Settings{}, set)); !reflect.DeepEqual(got, s) {
				t.Errorf("the update gives %+v, want %+v", got, s)
			}
			if UpdateLevel(set) != Level(s) {
				t.Errorf("UpdateLevel is %d, and Level is %d", UpdateLevel(set), Level(s))
			}
			if field.Name == "Hold" || field.Name == "Transactions" { // brokers set them, and cannot reset them
				return
			}
			if UpdateLevel(reset) != Level(s) {
				t.Errorf("a reset has level %d, want %d", UpdateLevel(reset), Level(s))
			}
			if UpdateLevel(Trim(Settings{}, reset)) != storage.FirstLevel {
				t.Error("Trim keeps a field that changes nothing")
			}
			if slices.Equal(AppendFingerprint(nil, s), AppendFingerprint(nil, Settings{})) {
				t.Error("AppendFingerprint ignores the setting")
			}
		})
	}
}
