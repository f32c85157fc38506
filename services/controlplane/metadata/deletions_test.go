package metadata

import (
	"reflect"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestCopiesAreLinkedThroughAnyNumberOfUndeletes(t *testing.T) {
	first := storage.TopicUID{1}
	second := UndeletedUID(storage.TopicUID{2}, first)
	sibling := UndeletedUID(storage.TopicUID{3}, first)
	all := []Deletion{{UID: second}, {UID: first}, {UID: sibling}, {UID: storage.TopicUID{4}}}
	if got := SelectCopies(all, UndeletedUID(storage.TopicUID{5}, second)); !reflect.DeepEqual(got, all[:3]) {
		t.Errorf("got %v, want %v", got, all[:3])
	}
	if got := SelectCopies(all, storage.TopicUID{6}); got != nil {
		t.Errorf("an unrelated topic has the copies %v", got)
	}
}
