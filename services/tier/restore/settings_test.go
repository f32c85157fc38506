package restore

import (
	"bytes"
	"reflect"
	"slices"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// fillValue sets everything in v to a value other than zero.
func fillValue(t *testing.T, v reflect.Value) {
	switch {
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fillValue(t, v.Field(i))
		}
	case v.Kind() == reflect.Array:
		for i := range v.Len() {
			fillValue(t, v.Index(i))
		}
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillValue(t, v.Elem())
	case v.Kind() == reflect.Map:
		key, value := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		fillValue(t, key)
		fillValue(t, value)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(key, value)
	case v.Kind() == reflect.String:
		v.SetString("a")
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.CanInt():
		v.SetInt(1)
	case v.CanUint():
		v.SetUint(1)
	default:
		t.Fatalf("add a case for %v to fillValue", v.Type())
	}
}

// shardAfter returns a new metadata shard that has applied the encoded commands.
func shardAfter(t *testing.T, commands ...metadata.Command) *metadata.Machine {
	t.Helper()
	m := metadata.New(storage.CurrentLevel)
	first := &metadata.InitVnode{Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{Last: 1<<64 - 1}}}
	for _, cmd := range append([]metadata.Command{first}, commands...) {
		entry, err := metadata.Encode(cmd)
		if err != nil {
			t.Fatal(err)
		}
		if res, err := m.Apply(entry); err != nil || res.Outcome != metadata.OutcomeOK {
			t.Fatalf("%T: got %v %s, want OutcomeOK", cmd, err, res.Detail)
		}
	}
	return m
}

// Each setting is tested alone, so that it cannot rely on the format version of another.
func TestEveryTopicSettingSurvivesSnapshotManifestAndImport(t *testing.T) {
	for field := range reflect.TypeFor[topicconfig.Settings]().Fields() {
		t.Run(field.Name, func(t *testing.T) {
			var want topicconfig.Settings
			fillValue(t, reflect.ValueOf(&want).Elem().FieldByIndex(field.Index))
			check := func(step string, got topicconfig.Settings) {
				t.Helper()
				if !reflect.DeepEqual(got, want) {
					t.Fatalf("after %s: got %+v, want %+v", step, got, want)
				}
			}
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}

			uid, nonce := storage.TopicUID{1}, metadata.Nonce{1}
			shard := shardAfter(t,
				&metadata.CreateTopic{Nonce: nonce, UID: uid, Name: "t", InitialRanges: 1, Settings: want})
			check("the creation", shard.View().TopicByUID(uid).Settings)

			var snapshot bytes.Buffer
			must(shard.View().WriteSnapshot(&snapshot))
			shard = metadata.New(storage.CurrentLevel)
			must(shard.Restore(&snapshot))
			check("a snapshot", shard.View().TopicByUID(uid).Settings)

			file, err := manifests.FromTopic(storage.ClusterID{1}, shard.View().TopicByUID(uid)).Encode()
			must(err)
			saved, err := manifest.DecodeTopic(file)
			must(err)
			check("a manifest", saved.Settings)

			restored, ranges := toMetadata(plan(t, input(saved)))
			restored.Nonce = nonce
			shard = shardAfter(t, &metadata.ImportTopic{Topic: restored, Ranges: ranges})
			check("an import", shard.View().TopicByUID(restored.UID).Settings)
		})
	}
}

// An older version would apply the command without the setting, and its state would diverge.
func TestEveryTopicSettingAddedLaterNeedsAFeatureLevel(t *testing.T) {
	for field := range reflect.TypeFor[topicconfig.Settings]().Fields() {
		if slices.Contains([]string{"Labels", "DeletionProtection", "Policy"}, field.Name) {
			continue
		}
		var s topicconfig.Settings
		fillValue(t, reflect.ValueOf(&s).Elem().FieldByIndex(field.Index))
		if topicconfig.Level(s) == storage.FirstLevel {
			t.Errorf("Level ignores %s", field.Name)
		}
		var update topicconfig.Update
		if v := reflect.ValueOf(&update).Elem().FieldByName(field.Name); v.IsValid() {
			fillValue(t, v)
			if topicconfig.UpdateLevel(update) == storage.FirstLevel {
				t.Errorf("UpdateLevel ignores %s", field.Name)
			}
		}
	}
}
