package compose

import (
	"path/filepath"
	"strings"
	"testing"
)

func TestImageKeepsRecordsInItsVolume(t *testing.T) {
	s := newShell(t)
	archives, _ := filepath.Glob(repository + "/bin/containers/current/*.image.tar")
	if len(archives) != 1 {
		t.Fatalf("found the images %q; run make container-images", archives)
	}
	archive := filepath.Base(archives[0])
	tag := strings.ReplaceAll(strings.Split(archive, "_")[1], "+", "-")

	start := readBlocks(t, "docs/start/install.md", 1)[0]
	for printed, actual := range map[string]string{
		"malachi_VERSION_linux_ARCH.image.tar": `"$REPOSITORY"/bin/containers/current/` + archive,
		"malachi:VERSION":                      "malachi:" + tag,
		// The user may have a volume with the documented name.
		"run -v malachi:": "run --detach --name $COMPOSE_PROJECT_NAME -v $COMPOSE_PROJECT_NAME:",
	} {
		if !strings.Contains(start, printed) {
			t.Fatalf("the commands no longer contain %q:\n%s", printed, start)
		}
		start = strings.ReplaceAll(start, printed, actual)
	}
	s.cleanUp("docker logs --tail 40 $COMPOSE_PROJECT_NAME",
		"docker rm --force $COMPOSE_PROJECT_NAME && docker volume rm $COMPOSE_PROJECT_NAME")

	s.run(start)
	s.await("the broker serves", "malachi --key-file admin.key topic list")
	s.run(`malachi --key-file admin.key topic create greetings
		echo hello | malachi --key-file admin.key produce greetings`)

	// The commands create a key, and would not overwrite the first one.
	s.run("docker stop $COMPOSE_PROJECT_NAME && docker rm $COMPOSE_PROJECT_NAME && rm admin.key")
	s.run(start)
	s.await("the new container serves", "malachi --key-file admin.key topic list")
	checkRecords(s, "malachi --key-file admin.key consume greetings --exit-at-end", []string{"hello"})
}
