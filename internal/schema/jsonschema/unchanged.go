package jsonschema

type pair struct{ reader, writer *node }

// isUnchanged reports whether two nodes have the same keywords, and their children too. It visits
// each pair once, so it ends on cycles. If the budget runs out, the next step returns that error.
func (c *comparer) isUnchanged(reader, writer *node) bool {
	if reader.shape != writer.shape {
		return false
	}
	type visit struct {
		pair
		parent int
	}
	queue, visited := []visit{{pair{reader, writer}, -1}}, map[pair]bool{}
	for i := 0; i < len(queue); i++ {
		p := queue[i].pair
		same, known := c.unchanged[p]
		if same || visited[p] {
			continue
		}
		if known || p.reader == nil || p.writer == nil || p.reader.shape != p.writer.shape {
			for ; i >= 0; i = queue[i].parent {
				c.unchanged[queue[i].pair] = false
			}
			return false
		}
		visited[p] = true
		readers, writers := p.reader.listChildren(), p.writer.listChildren()
		if c.budget.Spend(len(readers)) != nil {
			return false
		}
		for j := range readers {
			if readers[j] != writers[j] {
				queue = append(queue, visit{pair{readers[j], writers[j]}, i})
			}
		}
	}
	for p := range visited {
		c.unchanged[p] = true
	}
	return true
}
