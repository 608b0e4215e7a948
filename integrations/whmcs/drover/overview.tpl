<table class="table text-left">
  {foreach $facts as $label => $value}
    <tr><th>{$label|escape}</th><td>{$value|escape}</td></tr>
  {/foreach}
</table>
<p>Changing the password restarts the server, unless it runs the QEMU guest agent.</p>
<a class="btn btn-primary" target="_blank" rel="noopener"
   href="clientarea.php?action=productdetails&amp;id={$service}&amp;dosinglesignon=1">Open the web UI</a>
