package diagnosis

import (
	"fmt"
	"strings"

	"github.com/malachilog/malachi/internal/values"
)

// maxRefusedTopics limits the refused topics that are named.
const maxRefusedTopics = 10

// checkShortage reports the writes that are refused before a disk is full.
func (a *assessment) checkShortage() {
	if topics := a.Shortage.Filling; len(topics) > 0 {
		c := a.add("MalachiDiskFillsSoon", "Disks are nearly full while uploads are behind, so writes are refused "+
			"for %s, starting with %s.", count(len(topics), "busy topic"), topics[0])
		linkTopic(c, topics[0])
		c.Detail = fmt.Sprintf("Refused: %s. Writes resume with the uploads: see `malachi tiering status`.",
			strings.Join(topics[:min(len(topics), maxRefusedTopics)], ", "))
	}
	promised := map[string]int64{}
	for id, bytes := range a.Shortage.Promised {
		promised[id.String()] = bytes
	}
	for _, b := range a.Status.GetBrokers() {
		if bytes, isShort := promised[b.GetId()]; isShort {
			text := "needs " + values.RoughSize(uint64(bytes)) +
				" to publish staged transactions, and has no room for more"
			a.addBroker(b, "MalachiDiskFillsSoon", text, "Add space, or see `malachi transaction list`.")
		}
	}
}
