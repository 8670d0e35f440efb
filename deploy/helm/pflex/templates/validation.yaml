{{- /* Helm renders templates in reverse order of their names, so these messages come before other errors. */}}
{{- include "pflex.checks" . }}
